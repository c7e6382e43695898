//! Telemetry export.

use serde_json::Value;
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::span_collector::SpanCollector;
use testnet::upload::SyntheticUpload;

/// Each request has a span with its status. Spans contain no requested names.
#[test]
fn spans_of_requests_reach_a_collector() {
    let collector = SpanCollector::serve();
    let config = format!("[log]\notlp-endpoint = {:?}\n", collector.url());
    let mut node = TestNode::with_config(&config);
    let upload = SyntheticUpload::random(&mut TestRng::for_test("metrics_spans"), "watched", 1000);
    node.publish("main", &upload);
    node.read(&upload.path());
    let absent = format!("/main/{}.ls", "0".repeat(32));
    assert_eq!(node.get(&absent).status, 404);
    // Pending spans are flushed on shutdown.
    assert!(node.stop().success());

    let spans = collector.spans();
    // OTLP JSON encodes integers as strings or numbers.
    let attribute = |span: &Value, key: &str| {
        let mut attributes = span["attributes"].as_array()?.iter();
        let value = &attributes.find(|attribute| attribute["key"] == key)?["value"];
        let text = value["stringValue"].as_str().or(value["intValue"].as_str());
        text.map_or_else(
            || Some(value["intValue"].to_string()),
            |text| Some(text.to_owned()),
        )
    };
    for (route, status) in [("upload", "201"), ("nar", "200"), ("listing", "404")] {
        let is_it = |span: &&Value| attribute(span, "http.route").as_deref() == Some(route);
        let span = spans.iter().find(is_it);
        let span = span.unwrap_or_else(|| panic!("no span of {route}: {spans:?}"));
        let recorded = attribute(span, "http.response.status_code");
        assert_eq!(recorded.as_deref(), Some(status), "{route}");
    }
    let text = serde_json::to_string(&spans).expect("JSON");
    assert!(!text.contains("watched"), "{text}");
}
