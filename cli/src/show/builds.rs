//! Prints the state of `build-once`: the builds that are running, and the time that was saved.

use attic_node_core::api::builds::{BuildView, BuildsStatus};

use crate::exit::Result;
use crate::format::{count, elapsed};
use crate::ui::Ui;

/// `is_on` says whether the build hook is on, and is `None` for the node of another machine.
pub(crate) fn print(ui: &Ui, is_on: Option<bool>, builds: &BuildsStatus) -> Result<()> {
    let state = is_on.map_or("", |is_on| if is_on { "on; " } else { "off; " });
    let fetched = count(builds.fetched, "build");
    let saved = elapsed(builds.saved_seconds);
    let under_way = count(builds.under_way.len() as u64, "build");
    ui.data(format_args!(
        "Build once: {state}{under_way} under way; {fetched} fetched instead, which saved {saved}"
    ))?;
    ui.lines(builds.under_way.iter().take(LINES_MAX).map(line))
}

pub(crate) fn line(build: &BuildView) -> String {
    let path = build.path.as_ref();
    let what = path.map_or("a derivation", |path| path.name());
    let who = build.member.as_deref().unwrap_or("this machine");
    let awaited = if build.is_awaited {
        "; Nix here waits for it"
    } else {
        ""
    };
    let time = elapsed(build.seconds);
    format!("  {who} has been building {what} for {time}{awaited}")
}

const LINES_MAX: usize = 10;
