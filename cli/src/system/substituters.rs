//! Keeps this node's caches in the nix.conf of the Nix daemon.

use std::fs;

use attic_node_core::api::{CacheView, RenamedCache};
use attic_store::cache_name::CacheName;
use rustix::process::geteuid;

use crate::client::{Client, Endpoint};
use crate::exit::Result;
use crate::nix_conf::{NixConf, Substituter};
use crate::system::changes::Changes;
use crate::system::conf::{ConfFile, SystemConf};
use crate::system::{daemon, offline, service};
use crate::ui::Ui;

/// `None` for a unix socket, which Nix cannot use.
pub(crate) fn substituter(endpoint: &Endpoint, cache: &CacheView) -> Option<Substituter> {
    let keys = std::iter::once(&cache.public_key).chain(&cache.old_public_keys);
    Some(Substituter {
        url: endpoint.cache_url(&cache.name)?,
        public_keys: keys.cloned().collect(),
    })
}

/// Edits the file, and has the daemon read it. The general settings stay for as long as a cache does.
pub(crate) fn edit(
    changes: &Changes,
    file: &ConfFile,
    change: impl FnOnce(&mut NixConf),
) -> Result<()> {
    let mut has_caches = false;
    let is_changed = changes.edit(file.path(), |conf| {
        if fs::read_to_string(service::CONFIG)
            .is_ok_and(|text| offline::node_config(&text, false) != text)
        {
            conf.set_defaults(Some(offline::NIX_LINES));
        }
        change(conf);
        has_caches = !conf.caches().is_empty();
        if !has_caches {
            conf.set_defaults(None);
        }
        conf.set_settings(has_caches.then_some(include_str!("../../packaging/nix.conf")));
    })?;
    match is_changed || has_caches && daemon::predates(file.path()) {
        true => daemon::restart(changes),
        false => Ok(()),
    }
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
        if endpoint.cache_url(&name).as_ref() != Some(&url) {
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

/// Corrects the lines that joining or leaving has outdated. For a user other than root, `doctor`
/// names the command instead.
pub(crate) async fn follow(ui: &Ui, client: &Client, renamed: &[RenamedCache]) -> Result<()> {
    let SystemConf::File(file) = SystemConf::find() else {
        return Ok(());
    };
    if !geteuid().is_root() || read(&file).caches().is_empty() {
        return Ok(());
    }
    let caches = client.caches().await?;
    edit(&Changes { ui, dry_run: false }, &file, |conf| {
        correct(conf, client.endpoint(), &caches, renamed)
    })
}

pub(crate) fn read(file: &ConfFile) -> NixConf {
    NixConf::parse(fs::read_to_string(file.path()).ok().as_deref())
}
