//! Draws the README's chart from the results for the small closure.

use std::path::PathBuf;
use std::{env, fs};

use super::server::ComparedServer;
use crate::bench::closure::case::SLOW_MBIT;
use crate::bench::{ResultRow, progress};

/// Writes the chart beside this program, or into the docs if `ATTIC_NODE_WRITE_DOCS` is set.
pub(super) fn write(rows: &[ResultRow]) {
    let file = if env::var_os("ATTIC_NODE_WRITE_DOCS").is_some() {
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).with_file_name("docs/design/rivals.svg")
    } else {
        let program = env::current_exe().expect("a program knows where it is");
        program.with_file_name("rivals.svg")
    };
    fs::write(&file, draw(rows)).expect("write the chart");
    progress(&format!("the chart is in {}", file.display()));
}

fn draw(rows: &[ResultRow]) -> String {
    let across = format!("fetch across {SLOW_MBIT} Mbit/s");
    let across_row = format!("S: {across}, time");
    let mut groups = String::new();
    let mut height = 0;
    for (what, title, better) in [
        ("S: push, time", "push", "less"),
        ("S: fetch, time", "fetch on the loopback", "less"),
        (across_row.as_str(), across.as_str(), "less"),
        ("S: narinfo misses", "narinfo misses", "more"),
        ("S: memory at the start", "memory at the start", "less"),
    ] {
        let row = rows.iter().find(|row| row.what == what);
        let bars = draw_bars(row.expect("the node has every figure"));
        groups += &format!(
            "<g transform='translate(0 {height})'>\n\
             <text y='14' font-weight='bold'>{title}</text><text y='32'>{better} is better</text>\n\
             {}</g>\n",
            bars.concat()
        );
        // The title takes two lines.
        height += bars.len().max(2) * LINE_HEIGHT + 14;
    }
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='640' height='{height}' viewBox='0 0 640 {height}' \
         font-family='Helvetica, Arial, sans-serif' font-size='13' fill='{GREY}'>\n{groups}</svg>\n"
    )
}

/// One labelled bar for the node and each rival. Each row has its own scale, which begins at zero.
fn draw_bars(row: &ResultRow) -> Vec<String> {
    let rivals = [
        ComparedServer::Attic,
        ComparedServer::Harmonia,
        ComparedServer::Nginx,
    ]
    .map(ComparedServer::name);
    let mut figures = vec![(ComparedServer::Node.name(), row.ours, BLUE, "bold")];
    for detail in &row.details {
        if rivals.contains(&detail.name.as_str()) {
            figures.push((detail.name.as_str(), detail.figure, GREY, "normal"));
        }
    }
    let largest = figures
        .iter()
        .map(|(_, figure, ..)| figure.value)
        .fold(0.0, f64::max);
    let mut bars = Vec::new();
    for (index, (name, figure, colour, weight)) in figures.into_iter().enumerate() {
        let top = index * LINE_HEIGHT;
        let width = (260.0 * figure.value / largest).max(1.0);
        bars.push(format!(
            "<g transform='translate(270 {top})' fill='{colour}' font-weight='{weight}'>\
             <text x='-8' y='14' text-anchor='end'>{name}</text>\
             <rect y='4' width='{width:.0}' height='11' rx='2'/>\
             <text x='{width:.0}' dx='6' y='14'>{figure}</text></g>\n"
        ));
    }
    bars
}

const LINE_HEIGHT: usize = 18;
// An image cannot see the theme of its page. Both colours have a contrast of 4.3 on white and on GitHub's #0d1117,
// which is the most that one colour can have on both.
const BLUE: &str = "#2f76e8";
const GREY: &str = "#727a84";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_scaled_to_the_largest_figure_shown() {
        let row = ResultRow::new("S: push, time", 1.0, "s")
            .detail(ComparedServer::Attic.name(), 4.0, "s")
            .detail(ComparedServer::NodeWithAtticClient.name(), 8.0, "s");
        let bars = draw_bars(&row);
        assert_eq!(bars.len(), 2);
        for (bar, parts) in bars.iter().zip([
            [">attic-node<", "width='65'", ">1.00 s<"],
            [">attic<", "width='260'", ">4.00 s<"],
        ]) {
            assert!(parts.iter().all(|&part| bar.contains(part)), "{bar}");
        }
    }
}
