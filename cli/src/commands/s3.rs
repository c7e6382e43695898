//! `s3 check | gc | adopt`: tests the cluster's S3 bucket, collects its garbage, or moves to another bucket.

use attic_node_core::api::bucket::{BucketCheckReport, BucketCheckStep, BucketGcRequest};

use crate::args::cluster::{S3Command, S3GcArgs};
use crate::args::flags::JsonArgs;
use crate::context::Context;
use crate::exit::{Result, fail_with};
use crate::show::storage::print_collected;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, subcommand: S3Command) -> Result<()> {
    match subcommand {
        S3Command::Check(json) => check(context, json).await,
        S3Command::Gc(args) => gc(context, args).await,
        S3Command::Adopt => adopt(context).await,
    }
}

async fn adopt(context: &Context) -> Result<()> {
    let ui = &context.ui;
    let name = context.client()?.adopt_bucket().await?.name;
    ui.note(format_args!(
        "✅ Keepers with this `[s3]` now write to {name}"
    ));
    ui.hint(
        "give all members this `[s3]`; `attic-node status` counts the paths that are not there yet",
    );
    Ok(())
}

async fn check(context: &Context, args: JsonArgs) -> Result<()> {
    let ui = &context.ui;
    let report = context.client()?.check_bucket().await?;
    ui.report(args.json, &report, print)?;
    let status = context.client()?.status().await.ok();
    let bucket = status.and_then(|status| status.bucket);
    if bucket.is_some_and(|bucket| bucket.is_other) {
        ui.warn("this bucket does not have the cluster's objects: see `attic-node status`");
    }
    fail_with(failure_message(&report))
}

fn failure_message(report: &BucketCheckReport) -> Option<String> {
    let name = &report.name;
    let mut unmet = report.steps.iter().filter(|step| !step.holds);
    let first = unmet.next()?;
    match (unknown(first), unmet.all(|step| unknown(step).is_some())) {
        (Some(why), true) => Some(format!("{name} could not be checked: {why}")),
        _ => Some(format!(
            "{name} does not keep all the guarantees that attic-node needs"
        )),
    }
}

fn unknown(step: &BucketCheckStep) -> Option<&str> {
    step.found.strip_prefix("unknown: ")
}

fn print(ui: &Ui, report: &BucketCheckReport) -> Result<()> {
    // If no step was conclusive, the bucket is unreachable, so the untried steps and leftover objects are omitted.
    let is_reachable = report.steps.iter().any(|step| unknown(step).is_none());
    let steps = report.steps.iter();
    for step in steps.filter(|step| is_reachable || step.tries > 0) {
        let mark = match (step.holds, unknown(step)) {
            (true, _) => "✅",
            (false, Some(_)) => "❔",
            (false, None) => "❌",
        };
        let tries = match step.tries {
            1 => "1 try".to_owned(),
            tries => format!("{tries} tries"),
        };
        ui.field(&format!("{mark} {} ({tries})", step.guarantee), &step.found)?;
    }
    if is_reachable && let Some(left) = &report.left_behind {
        ui.data(format_args!("Left behind: {left}"))?;
    }
    if report.keeps_versions {
        ui.lines(life_cycle_rule(&report.name).lines())?;
    }
    Ok(())
}

/// The life-cycle rule for a bucket that keeps old versions, by its name, `s3://<bucket>/<prefix>`.
fn life_cycle_rule(name: &str) -> String {
    let path = name.trim_prefix("s3://");
    let prefix = path.split_once('/').map_or("", |(_, prefix)| prefix);
    format!(
        "The bucket keeps old versions: deleted data takes space until a life-cycle rule removes it.\n\
         Add this rule to the bucket; on Backblaze \"Keep only the last version of the file\" does the same:\n\
         {{\"ID\":\"attic-node\",\"Status\":\"Enabled\",\"Filter\":{{\"Prefix\":\"{prefix}\"}},\
         \"NoncurrentVersionExpiration\":{{\"NoncurrentDays\":1}},\
         \"Expiration\":{{\"ExpiredObjectDeleteMarker\":true}}}}"
    )
}

async fn gc(context: &Context, args: S3GcArgs) -> Result<()> {
    let request = BucketGcRequest {
        dry_run: args.dry_run,
        force: args.force,
    };
    let waiting = context.ui.wait("Scanning the bucket for live data");
    let reply = context.client()?.collect_bucket(&request).await?;
    drop(waiting);
    context.ui.report(args.json, &reply, print_collected)?;
    fail_with(reply.stops)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(found: &[&str]) -> BucketCheckReport {
        let step = |found: &&str| BucketCheckStep {
            guarantee: "put, then get".to_owned(),
            tries: 1,
            holds: *found == "holds",
            found: (*found).to_owned(),
        };
        BucketCheckReport {
            name: "s3://b/p/".to_owned(),
            holds: found.iter().all(|found| *found == "holds"),
            answered: true,
            steps: found.iter().map(step).collect(),
            left_behind: None,
            keeps_versions: false,
        }
    }

    /// Regression: an offline server was reported as violating its guarantees.
    #[test]
    fn unreachable_bucket_is_not_reported_as_faulty() {
        let check = |found: &[&str]| failure_message(&report(found)).unwrap_or_default();
        assert_eq!(check(&["holds", "holds"]), "");
        let silent = check(&["holds", "unknown: refused", "unknown: not tried"]);
        assert_eq!(silent, "s3://b/p/ could not be checked: refused");
        for bad in [["VIOLATED: x", "unknown: y"], ["unknown: y", "VIOLATED: x"]] {
            assert!(check(&bad).contains("does not keep"), "{bad:?}");
        }
    }

    #[test]
    fn the_life_cycle_rule_is_for_the_prefix_alone() {
        for (name, prefix) in [("s3://b/p/q", "p/q"), ("s3://b/", "")] {
            let rule = life_cycle_rule(name);
            let json: serde_json::Value =
                serde_json::from_str(rule.lines().last().unwrap()).unwrap();
            assert_eq!(json["Filter"]["Prefix"], prefix);
            assert_eq!(json["Expiration"]["ExpiredObjectDeleteMarker"], true);
        }
    }
}
