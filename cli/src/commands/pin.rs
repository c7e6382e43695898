//! `pin add | rollback | list | rm`: manages the pins of a cache.

use std::collections::BTreeSet;

use attic_node_core::api::PinPut;

use crate::args::PinCommand;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::date;
use crate::show::caveats::{after_caveats, show_caveats};

pub(super) async fn run(context: &Context, subcommand: PinCommand) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    match subcommand {
        PinCommand::Add {
            cache,
            name,
            path,
            keep,
            publish,
            json,
        } => {
            let Some(path) = path.path else {
                let message = format!("{} is only a hash part; name the path in full", path.text);
                return Err(CliError::Usage(message));
            };
            let target = PinPut {
                path,
                keep,
                publish,
            };
            let pin = after_caveats(ui, client.put_pin(&cache, name.as_str(), target).await?);
            if json.json {
                return ui.json(&pin);
            }
            ui.note(format_args!("✅ Pinned {} as \"{}\"", pin.path, pin.name));
            if pin.published {
                ui.note(format_args!("Published at /{cache}/pins/{}", pin.name));
            }
            Ok(())
        }
        PinCommand::Rollback { cache, name, json } => {
            let pin = after_caveats(ui, client.roll_back_pin(&cache, name.as_str()).await?);
            if json.json {
                return ui.json(&pin);
            }
            ui.note(format_args!(
                "✅ Rolled \"{}\" back to {}",
                pin.name, pin.path
            ));
            Ok(())
        }
        PinCommand::List(args) => {
            let pins = client.pins(&args.cache).await?;
            for pin in &pins {
                if let Some(missing) = &pin.missing {
                    let gap = if pin.missing_is_quarantined {
                        "is quarantined: after building it anew on a machine that you trust"
                    } else {
                        "was removed: on a machine that has or builds it"
                    };
                    ui.warn(format_args!(
                        "the pin \"{}\" needs a path that {gap}, run `attic-node push {} {missing}`",
                        pin.name, args.cache
                    ));
                }
            }
            if args.json {
                return ui.json(&pins);
            }
            let is_screen = ui.data_screen().is_some();
            let mut seen = BTreeSet::new();
            let rows = pins.into_iter().map(|mut pin| {
                // The newest revision comes first.
                if is_screen && pin.keep > 1 && seen.insert(pin.name.clone()) {
                    pin.name += " (current)";
                }
                if is_screen && pin.published {
                    pin.name += " (published)";
                }
                let keep = pin.keep.to_string();
                let created = date(pin.created_at);
                [pin.name, keep, created, pin.path.to_string()]
            });
            ui.table(["PIN", "KEEP", "CREATED", "PATH"], 1..2, rows)
        }
        PinCommand::Rm { cache, name, json } => {
            let mut pins = client.pins(&cache).await?;
            pins.retain(|pin| pin.name == name.as_str());
            show_caveats(ui, &client.delete_pin(&cache, name.as_str()).await?);
            if json.json {
                return ui.json(&pins);
            }
            ui.note(format_args!("✅ Removed pin \"{}\"", name.as_str()));
            Ok(())
        }
    }
}
