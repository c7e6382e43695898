//! Draws the plots of a simulation report as inline SVG.

use std::fmt::Write;

/// Plots the cumulative distribution of each seed's ascending samples. Empty without samples.
pub(crate) fn curves(title: &str, unit: &str, lines: &[(u64, &[f64])]) -> String {
    let ends = lines.iter().filter_map(|(_, ascending)| ascending.last());
    let most = ends.fold(0.0f64, |most, end| most.max(*end));
    if most <= 0.0 {
        return String::new();
    }
    let mut svg = svg_header(title);
    for share in [0.0, 0.25, 0.5, 0.75, 1.0] {
        let y = BOTTOM - share * (BOTTOM - TOP);
        let _ = write!(
            svg,
            "<line x1=\"{LEFT}\" y1=\"{y:.1}\" x2=\"{RIGHT}\" y2=\"{y:.1}\" stroke=\"#ddd\"/>"
        );
        svg += &label(LEFT - 6.0, y + 4.0, "end", &share.to_string());
        let x = LEFT + share * (RIGHT - LEFT);
        svg += &label(x, BOTTOM + 18.0, "middle", &format!("{:.3}", share * most));
    }
    svg += &label(RIGHT, BOTTOM + 34.0, "end", unit);
    for ((seed, ascending), colour) in lines.iter().zip(COLOURS.iter().cycle()) {
        let points = points(ascending, most);
        let _ = write!(
            svg,
            "<polyline fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\" points=\"{points}\">\
             <title>seed {seed}</title></polyline>"
        );
    }
    svg.push_str("</svg>\n");
    svg
}

/// A step up at every sample.
fn points(ascending: &[f64], most: f64) -> String {
    let mut points = format!("{LEFT:.1},{BOTTOM:.1}");
    for (number, value) in ascending.iter().enumerate() {
        let x = LEFT + value / most * (RIGHT - LEFT);
        for done in [number, number + 1] {
            let y = BOTTOM - done as f64 / ascending.len() as f64 * (BOTTOM - TOP);
            let _ = write!(points, " {x:.1},{y:.1}");
        }
    }
    points
}

/// One bar per host, stacked by kind.
pub(crate) fn bars(title: &str, kinds: &[&str; 3], hosts: &[[u64; 3]]) -> String {
    let most: u64 = hosts
        .iter()
        .map(|kinds| kinds.iter().sum())
        .max()
        .unwrap_or(0);
    if most == 0 {
        return String::new();
    }
    let mut svg = svg_header(title);
    let width = (RIGHT - LEFT) / hosts.len() as f64;
    for (number, parts) in hosts.iter().enumerate() {
        let x = LEFT + width * number as f64;
        let mut y = BOTTOM;
        for (part, colour) in parts.iter().zip(COLOURS) {
            let height = *part as f64 / most as f64 * (BOTTOM - TOP);
            y -= height;
            let _ = write!(
                svg,
                "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{height:.1}\" \
                 fill=\"{colour}\"><title>host {number}: {part} bytes</title></rect>",
                (width - 1.0).max(0.5)
            );
        }
    }
    let top = format!("{:.1} MB", most as f64 / 1e6);
    svg += &label(LEFT - 6.0, TOP, "end", &top);
    for (number, (kind, colour)) in kinds.iter().zip(COLOURS).enumerate() {
        let x = LEFT + 160.0 * number as f64;
        let _ = write!(
            svg,
            "<rect x=\"{x:.1}\" y=\"{:.1}\" width=\"10\" height=\"10\" fill=\"{colour}\"/>",
            BOTTOM + 10.0
        );
        svg += &label(x + 16.0, BOTTOM + 20.0, "start", kind);
    }
    svg.push_str("</svg>\n");
    svg
}

fn label(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>")
}

fn svg_header(title: &str) -> String {
    format!(
        "<h2>{title}</h2>\n<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" width=\"{WIDTH}\" \
         height=\"{HEIGHT}\" role=\"img\" aria-label=\"{title}\">"
    )
}

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 300.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = 840.0;
const TOP: f64 = 16.0;
const BOTTOM: f64 = 250.0;
const COLOURS: [&str; 6] = [
    "#1f6f8b", "#d9822b", "#5a8f29", "#8b3a62", "#6b5b95", "#3d3d3d",
];
