//! Tests the parsing of scenario files.

use super::*;
use crate::seed::TestRng;

const SMALLEST: &str = r#"
about = "nothing"
[cluster]
nodes = 3
[[step]]
at = "1s"
push = { by = "0", paths = { small = 1, full = 10 } }
"#;

#[test]
fn a_number_may_depend_on_the_scale() {
    let scenario = Scenario::parse("x", SMALLEST).unwrap();
    let StepAction::Push { paths, .. } = scenario.steps[0].verb else {
        panic!("the first step is a push");
    };
    let counts = [RunScale::Small, RunScale::Full, RunScale::Long].map(|scale| paths.at(scale));
    assert_eq!(counts, [1, 10, 10]);
    assert_eq!(scenario.nodes(RunScale::Long), 3);
}

#[test]
fn invalid_scenarios_are_refused() {
    for (text, why) in [
        ("[cluster]\nnodes = 3\nnods = 4", "nods"),
        ("colour = 1", "colour"),
        ("[expect.at_most]\nbeauty = 1.0", "beauty"),
        ("[[step]]\nat = \"1s\"", "0 verbs"),
        ("[[step]]\nat = \"1s\"\nheal = {}\nmeasure = {}", "2 verbs"),
        ("[[step]]\nat = \"1s\"\nheal = { all = true }", "all"),
        ("[[step]]\nat = \"soon\"\nheal = {}", "soon"),
        ("[network]\nlatency = \"1 mile\"", "mile"),
    ] {
        let document = if text.starts_with("[cluster]") {
            format!("about = \"x\"\n{text}\n[[step]]\nat = \"1s\"\nheal = {{}}")
        } else if text.starts_with("colour") {
            format!("{text}\n{SMALLEST}")
        } else {
            format!("{SMALLEST}\n{text}")
        };
        let error = Scenario::parse("x", &document).unwrap_err();
        assert!(error.contains(why), "{document}: {error}");
    }
}

#[test]
fn units_are_parsed() {
    let span = |text: &str| text.parse::<TimeSpan>().map(|span| span.0);
    assert_eq!(span("200us"), Ok(Duration::from_micros(200)));
    assert_eq!(span("1.5s"), Ok(Duration::from_millis(1500)));
    assert_eq!(span("10min"), Ok(Duration::from_mins(10)));
    assert_eq!("64KiB".parse(), Ok(ByteSize(65_536)));
    assert_eq!("1Gbit/s".parse(), Ok(ByteRate(125_000_000)));
    for text in ["", "5", "ms", "-1s", "1 parsec"] {
        assert!(span(text).is_err(), "{text}");
    }
}

#[test]
fn hosts_are_named_in_several_ways() {
    let mut random = TestRng::new(1);
    for (text, expected) in [
        ("all", vec![0, 1, 2, 3, 4]),
        ("none", vec![]),
        ("2", vec![2]),
        ("1..3", vec![1, 2]),
        ("3..", vec![3, 4]),
        ("odd", vec![1, 3]),
        ("even", vec![0, 2, 4]),
        ("7", vec![]),
    ] {
        let hosts: HostSelection = text.parse().unwrap();
        assert_eq!(hosts.select_from(5, &mut random), expected, "{text}");
    }
    let some: HostSelection = "40%".parse().unwrap();
    assert_eq!(some.select_from(5, &mut random).len(), 2);
    for text in ["", "3..1", "x", "1..x", "ten%"] {
        assert!(text.parse::<HostSelection>().is_err(), "{text}");
    }
}

#[test]
fn every_scenario_parses_and_is_described() {
    let all = Scenario::all().unwrap();
    assert!(all.len() >= 19, "{} scenarios", all.len());
    for scenario in all {
        assert!(!scenario.about.is_empty(), "{}", scenario.name);
    }
}
