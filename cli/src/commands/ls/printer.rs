//! Prints the paths of a listing: as names, as JSON, or in columns.

use attic_node_core::api::PathView;
use attic_node_core::api::inspect::{LifetimeSummary, Lifetimes, PathExpiry};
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
    /// Has no entry for paths that were added after it was fetched, and none at all if the node is too old.
    pub(super) lifetimes: Lifetimes,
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

/// A line of `ls --json`.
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
            lifetimes: Lifetimes::new(),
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
        // `published_at` is when this node got its copy.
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

/// The lines are printed as they come, so the widths are fixed.
fn format_row(
    [
        nar_size,
        file_size,
        pushed,
        pusher,
        count,
        used,
        expires,
        path,
    ]: [&str; 8],
) -> String {
    format!(
        "{nar_size:>11} {file_size:>11}  {pushed:20}  {pusher:16}  {count:>4}  {used:15}  {expires:14}  {path}"
    )
}

const UNKNOWN: &str = "-";
