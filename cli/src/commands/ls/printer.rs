//! Prints the paths that `ls` lists: as names, as JSON, or in columns. *Holders* are the members that store a path.

use attic_node_core::api::PathView;
use attic_node_core::api::inspect::{LifetimeSummary, LifetimesByPath, PathExpiry};
use attic_store::store_path::{StoreDir, StorePath};
use serde::Serialize;

use crate::args::LsArgs;
use crate::exit::Result;
use crate::format::{bytes, date, elapsed, suffix};
use crate::show::path_details::holders_text;
use crate::show::pushers;
use crate::ui::{Ui, unix_now};

pub(super) struct ListingPrinter<'a> {
    pub(super) ui: &'a Ui,
    /// The reference count, last use and expiry of each path. Newer paths have no entry, and an old node reports none.
    pub(super) lifetimes: LifetimesByPath,
    format: ListingFormat,
    lists_cluster: bool,
    store_dir: StoreDir,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListingFormat {
    Names,
    Json,
    /// Scripts rely on these columns and their order.
    PipedColumns,
    Table,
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
        } else if ui.data_screen().is_some() {
            ListingFormat::Table
        } else {
            ListingFormat::PipedColumns
        };
        ListingPrinter {
            ui,
            lifetimes: LifetimesByPath::new(),
            format,
            lists_cluster: args.cluster,
            store_dir,
        }
    }

    pub(super) fn shows_lifetimes(&self) -> bool {
        matches!(self.format, ListingFormat::Json | ListingFormat::Table)
    }

    pub(super) fn print_headings(&self) -> Result<()> {
        if self.format != ListingFormat::Table {
            return Ok(());
        }
        let path = if self.lists_cluster {
            "PATH (STORED BY)"
        } else {
            "PATH"
        };
        self.ui.data(format_row([
            "PLAIN",
            "COMPRESSED",
            "PUSHED",
            "BY",
            "REFS",
            "LAST USE",
            "EXPIRES",
            path,
        ]))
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
            ListingFormat::PipedColumns | ListingFormat::Table => {
                self.ui.lines(views.map(|view| self.format_columns(view)))
            }
        }
    }

    fn format_columns(&self, view: &PathView) -> String {
        let nar_size = bytes(view.info.nar_size);
        let file_size = view.file_size.map_or_else(|| "damaged".to_owned(), bytes);
        let pushed_by = view.pushed_by.as_ref();
        // Prefer the time of the original push, since `published_at` is only when this node got its copy.
        let pushed = date(pushed_by.map_or(view.published_at, |pusher| pusher.at));
        let holders = view.copies.clone().map(|mut copies| {
            for name in &mut copies.holders {
                if self.format == ListingFormat::Table && copies.holders_off.contains(name) {
                    name.push_str(" [off]");
                }
            }
            format!(" ({})", holders_text(&copies))
        });
        let path = view.info.path.full(&self.store_dir) + &suffix(holders);
        if self.format == ListingFormat::PipedColumns {
            return format!("{nar_size:>11} {file_size:>11}  {pushed}  {path}");
        }
        let pusher = pushed_by.map_or_else(|| "unknown".to_owned(), pushers::name);
        let [count, used, expires] = match self.lifetimes.get(view.info.path.hash()) {
            Some(lifetime) => lifetime_cells(lifetime, unix_now()),
            None => [UNKNOWN; 3].map(str::to_owned),
        };
        format_row([
            &nar_size, &file_size, &pushed, &pusher, &count, &used, &expires, &path,
        ])
    }
}

fn lifetime_cells(lifetime: &LifetimeSummary, now: u64) -> [String; 3] {
    let used = match lifetime.last_used_at {
        // Members report a read as the end of its hour, which may be in the future.
        Some(at) if at > now => "this hour".to_owned(),
        Some(at) => format!("{} ago", elapsed(now - at)),
        None => UNKNOWN.to_owned(),
    };
    let expires = match lifetime.expiry {
        PathExpiry::Never => "never".to_owned(),
        PathExpiry::Pinned => "pinned".to_owned(),
        PathExpiry::After { at } if at <= now => "due".to_owned(),
        PathExpiry::After { at } => format!("in {}", elapsed(at - now)),
        PathExpiry::NotBefore { at } => format!("in {}+", elapsed(at.saturating_sub(now))),
    };
    [lifetime.reference_count.to_string(), used, expires]
}

/// Formats one row of the table. Rows are printed as they come, so the widths are fixed.
fn format_row(cells: [&str; 8]) -> String {
    let [nar, file, pushed, pusher, count, used, expires, path] = cells;
    format!(
        "{nar:>11} {file:>11}  {pushed:20}  {pusher:16}  {count:>4}  {used:15}  {expires:14}  {path}"
    )
}

const UNKNOWN: &str = "-";
