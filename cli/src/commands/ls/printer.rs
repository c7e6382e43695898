//! Prints the paths that `ls` lists: as names, as JSON, in columns, or with details that fit a terminal.

use attic_node_core::api::PathView;
use attic_node_core::api::inspect::{LifetimeSummary, LifetimesByPath, PathExpiry};
use attic_store::store_path::{StoreDir, StorePath};
use serde::Serialize;

use crate::args::LsArgs;
use crate::exit::Result;
use crate::format::{bytes, date, elapsed, suffix};
use crate::show::path_details::holders_text;
use crate::show::pushers;
use crate::ui::terminal_size::{TerminalSize, shorten};
use crate::ui::{Ui, unix_now};

pub(super) struct ListingPrinter<'a> {
    pub(super) ui: &'a Ui,
    /// The reference count, last use and expiry of each path. Newer paths have no entry.
    pub(super) lifetimes: LifetimesByPath,
    format: ListingFormat,
    store_dir: StoreDir,
}

#[derive(Clone, Copy)]
enum ListingFormat {
    Names,
    Json,
    /// Scripts rely on these columns and their order.
    PipedColumns,
    /// Each path has a line of its own, and its details follow.
    Details(TerminalSize),
}

#[derive(Serialize)]
struct PathJsonLine<'a> {
    /// The full path, as Nix's commands take it.
    store_path: String,
    #[serde(flatten)]
    view: &'a PathView,
    #[serde(flatten)]
    lifetime: Option<&'a LifetimeSummary>,
}

impl<'a> ListingPrinter<'a> {
    pub(super) fn new(ui: &'a Ui, args: &LsArgs, store_dir: StoreDir) -> ListingPrinter<'a> {
        let format = if args.json {
            ListingFormat::Json
        } else if !args.long {
            ListingFormat::Names
        } else if let Some(screen) = ui.data_screen() {
            ListingFormat::Details(screen)
        } else {
            ListingFormat::PipedColumns
        };
        ListingPrinter {
            ui,
            lifetimes: LifetimesByPath::new(),
            format,
            store_dir,
        }
    }

    pub(super) fn shows_lifetimes(&self) -> bool {
        matches!(self.format, ListingFormat::Json | ListingFormat::Details(_))
    }

    /// Writes all lines at once, which takes a fraction of the time. A store path needs no escaping.
    pub(super) fn print_names<'p>(
        &self,
        paths: impl IntoIterator<Item = &'p StorePath>,
    ) -> Result<()> {
        let lines = paths
            .into_iter()
            .map(|path| path.full(&self.store_dir) + "\n");
        self.ui.text(&lines.collect::<String>())
    }

    pub(super) fn print<'p>(&self, views: impl IntoIterator<Item = &'p PathView>) -> Result<()> {
        let mut views = views.into_iter();
        match self.format {
            ListingFormat::Names => self.print_names(views.map(|view| &view.info.path)),
            ListingFormat::Json => views.try_for_each(|view| {
                self.ui.json(&PathJsonLine {
                    store_path: view.info.path.full(&self.store_dir),
                    view,
                    lifetime: self.lifetimes.get(view.info.path.hash()),
                })
            }),
            ListingFormat::PipedColumns => self.ui.lines(views.map(|view| self.columns(view))),
            ListingFormat::Details(screen) => self
                .ui
                .lines(views.flat_map(|view| self.details(view, screen))),
        }
    }

    fn columns(&self, view: &PathView) -> String {
        let nar_size = bytes(view.info.nar_size);
        let file_size = view.file_size.map_or_else(|| "damaged".to_owned(), bytes);
        let pushed = date(pushed_at(view));
        let path = view.info.path.full(&self.store_dir);
        let holders = view.copies.as_ref().map(holders_text);
        let holders = suffix(holders.map(|holders| format!(" ({holders})")));
        format!("{nar_size:>11} {file_size:>11}  {pushed}  {path}{holders}")
    }

    fn details(&self, view: &PathView, screen: TerminalSize) -> Vec<String> {
        let pusher = view.pushed_by.as_ref().map(pushers::name);
        let pusher = suffix(pusher.map(|name| format!(" by {name}")));
        let file_size = match view.file_size {
            Some(size) => format!("{} compressed", bytes(size)),
            None => "damaged".to_owned(),
        };
        let mut details = vec![
            format!("pushed {}{pusher}", date(pushed_at(view))),
            format!("{} ({file_size})", bytes(view.info.nar_size)),
        ];
        if let Some(lifetime) = self.lifetimes.get(view.info.path.hash()) {
            details.extend(describe_lifetime(lifetime, unix_now()));
        }
        if let Some(mut copies) = view.copies.clone() {
            for name in &mut copies.holders {
                if copies.holders_off.contains(name) {
                    name.push_str(" [off]");
                }
            }
            details.push(format!("stored by {}", holders_text(&copies)));
        }
        let mut lines = vec![self.fit_path(&view.info.path, screen.columns)];
        lines.extend(screen.wrap_items("  ", &details));
        lines
    }

    /// Shortens a path that is too wide. Its hash stays complete, since that is all that other commands need.
    fn fit_path(&self, path: &StorePath, columns: usize) -> String {
        let full = path.full(&self.store_dir);
        if full.len() <= columns {
            return full;
        }
        let hash = path.hash().to_string();
        let name = shorten(path.name(), columns.saturating_sub(hash.len() + 1));
        format!("{hash}-{name}")
    }
}

/// Prefers the time of the original push, since `published_at` is only when this node got its copy.
fn pushed_at(view: &PathView) -> u64 {
    let pushed_by = view.pushed_by.as_ref();
    pushed_by.map_or(view.published_at, |pusher| pusher.at)
}

fn describe_lifetime(lifetime: &LifetimeSummary, now: u64) -> Vec<String> {
    let mut details = vec![format!("reference count {}", lifetime.reference_count)];
    match lifetime.last_used_at {
        // Members report a read as the end of its hour, which may be in the future.
        Some(at) if at > now => details.push("used this hour".to_owned()),
        Some(at) => details.push(format!("used {} ago", elapsed(now - at))),
        None => {}
    }
    details.push(match lifetime.expiry {
        PathExpiry::Never => "never expires".to_owned(),
        PathExpiry::Pinned => "pinned".to_owned(),
        PathExpiry::After { at } if at <= now => "due to expire".to_owned(),
        PathExpiry::After { at } => format!("expires in {}", elapsed(at - now)),
        PathExpiry::NotBefore { at } => {
            format!("expires in {} or later", elapsed(at.saturating_sub(now)))
        }
    });
    details
}
