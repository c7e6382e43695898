//! `key show | import | rotate | retire`: manages the signing keys of a cache, and then prints its public keys.
//! `import` and `rotate` replace the current key. The old one stays valid until `--keep-old` runs out or it is retired.

use attic_node_core::api::{KeyImport, KeyRetire, KeyRotate};

use crate::args::{DurationArg, KeyCommand};
use crate::context::Context;
use crate::exit::Result;
use crate::format::date;
use crate::input::secret_key::read_secret_key;
use crate::shell::quote;
use crate::show::caveats::after_caveats;

pub(super) async fn run(context: &Context, subcommand: KeyCommand) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let (view, changed, json) = match &subcommand {
        KeyCommand::Show(args) => (client.cache(&args.cache).await?, false, args.json),
        KeyCommand::Import {
            cache,
            file,
            keep_old,
            json,
        } => {
            let key = KeyImport {
                keep_old_seconds: keep_old.map(DurationArg::seconds),
                ..read_secret_key(file)?
            };
            let view = after_caveats(ui, client.import_key(cache, &key).await?);
            (view, true, json.json)
        }
        KeyCommand::Rotate {
            cache,
            keep_old,
            confirm,
            json,
        } => {
            // Here and below, the look-up makes an unknown cache fail before the question is asked.
            client.cache(cache).await?;
            let question =
                format_args!("Sign \"{cache}\" with a new key, which its users must trust?");
            ui.confirm(*confirm, question)?;
            let rotate = KeyRotate {
                keep_old_seconds: keep_old.map(DurationArg::seconds),
            };
            let view = after_caveats(ui, client.rotate_key(cache, &rotate).await?);
            (view, true, json.json)
        }
        KeyCommand::Retire {
            cache,
            key,
            confirm,
            json,
        } => {
            client.cache(cache).await?;
            ui.confirm(*confirm, format_args!("End this key of \"{cache}\"? A Nix that trusts no newer one stops using the cache."))?;
            let request = KeyRetire { key: key.clone() };
            let waiting = ui.wait("Signing paths again");
            let retired = client.retire_key(cache, &request).await?;
            drop(waiting);
            let view = after_caveats(ui, retired);
            ui.note(format_args!("✅ The key no longer counts in \"{cache}\""));
            (view, false, json.json)
        }
    };
    if json {
        return ui.json(&view);
    }
    ui.data(&view.public_key)?;
    ui.lines(&view.old_public_keys)?;
    for old in &view.old_public_keys {
        let name = old.split(':').next().unwrap_or_default();
        let mut retiring = view.retiring_keys.iter();
        let until = match retiring.find(|retiring| retiring.key == *old) {
            Some(retiring) => format!("until {}", date(retiring.until)),
            None => "for ever".to_owned(),
        };
        let retire = ui.command(format_args!("key retire {} {}", view.name, quote(name)));
        ui.note(format_args!(
            "{name} stays valid {until}; end it now with: {retire}"
        ));
    }
    if changed {
        let cache = &view.name;
        ui.note(format_args!(
            "✅ Paths in \"{cache}\" are signed with a new key"
        ));
        ui.note(format_args!(
            "An installed machine trusts it within a minute after its node has learnt of it. Other users must trust the key: `attic-node use {cache}`"
        ));
    }
    Ok(())
}
