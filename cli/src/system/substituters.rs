//! Keeps this node's caches in the nix.conf of the Nix daemon.

use std::fs;

use attic_node_core::api::insight::About;
use attic_node_core::api::{CacheView, RenamedCache};
use attic_store::cache_name::CacheName;
use rustix::process::geteuid;

use crate::client::{Client, Endpoint};
use crate::exit::Result;
use crate::nix::LocalStore;
use crate::nix::effect::Settings;
use crate::nix_conf::{NixConf, SettingsBlock, Substituter};
use crate::system::changes::Changes;
use crate::system::conf::{ConfFile, SystemConf};
use crate::system::{daemon, offline, service};
use crate::ui::{Ui, unix_now};

/// `None` for a unix socket, which Nix cannot use.
pub(crate) fn substituter(endpoint: &Endpoint, cache: &CacheView) -> Option<Substituter> {
    // The cache drops a key that has ended only when an administrator is there.
    let has_ended = |key: &String| {
        cache
            .retiring_keys
            .iter()
            .any(|it| it.key == *key && it.until <= unix_now())
    };
    let keys = std::iter::once(&cache.public_key)
        .chain(cache.old_public_keys.iter().filter(|key| !has_ended(key)));
    Some(Substituter {
        url: endpoint.cache_url(&cache.name)?,
        public_keys: keys.cloned().collect(),
    })
}

/// The caches of the node at `endpoint` that Nix is set to use.
pub(crate) fn in_use<'a>(
    settings: &Settings,
    endpoint: &Endpoint,
    about: &'a About,
) -> Vec<&'a CacheView> {
    let is_used = |cache: &&CacheView| url_in_use(settings, endpoint, &cache.name).is_some();
    let caches = about.caches.iter().map(|cache| &cache.view);
    caches.filter(is_used).collect()
}

/// The substituter in Nix's settings that is this cache of the node, as it is spelled there.
pub(crate) fn url_in_use<'a>(
    settings: &'a Settings,
    endpoint: &Endpoint,
    cache: &CacheName,
) -> Option<&'a str> {
    settings
        .substituters()
        .find(|url| endpoint.is_url_of(cache, url))
}

/// Edits the file, and has the daemon read it.
pub(crate) fn edit(
    changes: &Changes,
    file: &ConfFile,
    change: impl FnOnce(&mut NixConf),
) -> Result<()> {
    let is_changed = write(changes, file, was_offline(file), change)?;
    apply(changes, file, is_changed)
}

/// Edits the file, and returns whether it has changed. The general settings stay for as long as a
/// cache does.
pub(crate) fn write(
    changes: &Changes,
    file: &ConfFile,
    is_offline: bool,
    change: impl FnOnce(&mut NixConf),
) -> Result<bool> {
    changes.edit(file.path(), |conf| {
        conf.set_settings(&OLD_SETTINGS, None);
        change(conf);
        let settings = [if is_offline { offline::NIX_LINES } else { "" }, NIX_LINES].concat();
        conf.set_settings(&SETTINGS, (!conf.caches().is_empty()).then_some(&settings));
    })
}

/// Restarts the daemon if it has not read the file as it is now.
pub(crate) fn apply(changes: &Changes, file: &ConfFile, is_changed: bool) -> Result<()> {
    if is_changed || !file.read().caches().is_empty() && daemon::predates(file.path()) {
        daemon::restart(changes)?;
    }
    Ok(())
}

/// Whether `install` has moved cache.nixos.org from Nix to the node.
pub(crate) fn was_offline(file: &ConfFile) -> bool {
    let has_upstream = |text: String| offline::node_config(&text, false) != text;
    file.read().has_setting(&SETTINGS, offline::NO_SUBSTITUTERS)
        || fs::read_to_string(service::CONFIG).is_ok_and(has_upstream)
}

/// Updates the lines for the node at `endpoint` to match its `caches`.
pub(crate) fn correct(
    conf: &mut NixConf,
    endpoint: &Endpoint,
    caches: &[CacheView],
    renamed: &[RenamedCache],
) {
    let current =
        |name: &CacheName| substituter(endpoint, caches.iter().find(|cache| cache.name == *name)?);
    for (name, url) in conf.caches() {
        if !endpoint.is_url_of(&name, &url) {
            continue;
        }
        let renames = renamed.iter().filter(|cache| cache.from == name);
        for name in renames.map(|cache| &cache.to).chain([&name]) {
            match current(name) {
                Some(cache) => conf.add(name, &cache),
                None => conf.remove(name, &url),
            };
        }
    }
}

/// Whether all users of this machine may be set to use the cache. A private one would open to them.
pub(crate) fn is_for_all(cache: &CacheView) -> bool {
    cache.public && cache.store_dir == LocalStore::system().store_dir.as_str()
}

/// Corrects the lines that joining or leaving has outdated. For a user other than root, `doctor`
/// names the command instead.
pub(crate) async fn follow(ui: &Ui, client: &Client, renamed: &[RenamedCache]) -> Result<()> {
    let SystemConf::File(file) = SystemConf::find() else {
        return Ok(());
    };
    if !geteuid().is_root() || file.read().caches().is_empty() {
        return Ok(());
    }
    let caches = client.caches().await?;
    edit(&Changes { ui, dry_run: false }, &file, |conf| {
        correct(conf, client.endpoint(), &caches, renamed)
    })
}

const NIX_LINES: &str = include_str!("../../packaging/nix.conf");
const SETTINGS: SettingsBlock = SettingsBlock {
    name: "--system (defaults)",
    is_ours: |line| {
        NIX_LINES
            .lines()
            .chain(offline::NIX_LINES.lines())
            .any(|ours| ours == line)
    },
};
/// Older versions wrote these, which harm the use of other caches.
const OLD_SETTINGS: SettingsBlock = SettingsBlock {
    name: "--system",
    is_ours: |line| {
        [
            "# See a colleague's new path at once.",
            "narinfo-cache-negative-ttl = 0",
            "# A stopped node fails no build.",
            "fallback = true",
            "# Give up quickly on a cache that cannot be reached.",
            "download-attempts = 2",
            "connect-timeout = 5",
        ]
        .contains(&line)
    },
};
