//! Sets, removes and looks up pins.
//!
//! Setting a pin again adds a *revision*, of which the newest `keep` stay. Only a published pin is visible to readers.
//! In a shared cache, a pin is written to this node's log. It takes effect once that reaches the holders of the
//! closure, or the keepers.

use std::cmp::Reverse;
use std::sync::Arc;

use attic_store::record::Pin;
use attic_store::{StoreError, StorePath};

use crate::api::caveats::Caveat;
use crate::api::failure::Failure;
use crate::api::{ErrorKind, PinPut, PinView};
use crate::auth::Caller;
use crate::auto_push::queue::is_about_to_be_pushed;
use crate::caches::Cache;
use crate::cluster::paths::flush::deliver_log;
use crate::cluster::paths::retention::pins::{PinError, members_needing_pin};
use crate::service::Services;
use crate::service::caches::gaps::{GapCause, find_gaps};
use crate::service::caches::manage::{change_caveats, require_write_access};
use crate::service::caches::remove::await_record;
use crate::sys::clock::unix_now;

/// Pins a path, and waits until the members that store it have received the pin. Omitted settings stay as they were.
pub(crate) async fn pin(
    services: &Arc<Services>,
    cache: Arc<Cache>,
    pin: String,
    request: PinPut,
) -> Result<PinView, Failure> {
    check_pin(&pin, request.keep)?;
    let pinned_cache = Arc::clone(&cache);
    let name = pin.clone();
    let revisions = services.blocking(move |services| revisions(services, &pinned_cache, &name));
    let (keep, published) = match revisions.await?.first() {
        Some(present) => (present.keep, present.published),
        None => (1, false),
    };
    let pin = Pin {
        cache: cache.name.clone(),
        name: pin,
        path: request.path,
        keep: request.keep.unwrap_or(keep),
        created_at: unix_now(),
        published: request.publish.unwrap_or(published),
    };
    set_revision(services, cache, pin, None).await
}

/// Moves a pin back to its previous revision, and drops the current one. A token sees only published revisions.
pub(crate) async fn roll_back(
    services: &Arc<Services>,
    caller: &Caller,
    cache: Arc<Cache>,
    name: String,
) -> Result<PinView, Failure> {
    let is_admin = *caller == Caller::Admin;
    let may_read = services.may_read(caller, &cache);
    let pinned_cache = Arc::clone(&cache);
    let revisions = services.blocking(move |services| revisions(services, &pinned_cache, &name));
    let mut visible = revisions
        .await?
        .into_iter()
        .take_while(|pin| is_admin || (may_read && pin.published));
    let present = visible
        .next()
        .ok_or_else(|| Failure::new(ErrorKind::NotFound, "no such pin"))?;
    let Some(previous) = visible.next() else {
        let message = "the pin has no earlier revision: `pin add` keeps earlier ones with --keep";
        return Err(Failure::new(ErrorKind::Conflict, message));
    };
    let pin = Pin {
        path: previous.path,
        created_at: unix_now(),
        ..present.clone()
    };
    set_revision(services, cache, pin, Some(present)).await
}

/// Makes `pin` the newest revision, removes the revision `dropped`, and waits for the members that store the path.
async fn set_revision(
    services: &Arc<Services>,
    cache: Arc<Cache>,
    pin: Pin,
    dropped: Option<Pin>,
) -> Result<PinView, Failure> {
    // A rollback must not be repeated, since that would go back by another revision.
    let hint = match dropped {
        Some(_) => "they get it when they are back",
        None => "set it again",
    };
    let set = services.blocking(move |services| {
        // The queue is checked before the store, since a path leaves the queue after it has entered the cache.
        let is_queued = is_about_to_be_pushed(&services.local.data.queue(), &pin.path);
        let _references = cache.lifecycle.references.read();
        let contents = services.local.contents(&cache);
        let hash = pin.path.hash();
        let found = await_record(services, &cache, hash, || contents.path(hash))?;
        let path = found.map(|found| found.into_info().path);
        if path.is_none() && is_queued {
            let hint = "try again when `attic-node queue list` no longer has it";
            let message = format!("{} still waits to be pushed: {hint}", pin.path);
            return Err(Failure::new(ErrorKind::Busy, message));
        }
        if path.as_ref() != Some(&pin.path) {
            let message = format!("{} is not in cache {}", pin.path, cache.name);
            return Err(Failure::new(ErrorKind::NotFound, message));
        }
        let Some((shared, cluster)) = require_write_access(services, &cache)? else {
            services.local.store.pin(pin.clone())?;
            if let Some(dropped) = dropped {
                services.local.store.unpin_generation(dropped)?;
            }
            return Ok((pin, None));
        };
        let members = members_needing_pin(&cluster.context, &shared, pin.path.hash());
        // An earlier attempt may have set the pin before the holders were seen to be gone.
        let current = revisions(services, &cache, &pin.name)?.into_iter().next();
        let is_set = current.is_some_and(|current| {
            (&current.path, current.keep, current.published) == (&pin.path, pin.keep, pin.published)
        });
        let members = members.map_err(|error| match error {
            PinError::NoHolderConnected(_) | PinError::NoKeeper(_) if is_set => undelivered(hint),
            PinError::NoHolderConnected(_) | PinError::NoKeeper(_) => {
                Failure::new(ErrorKind::Conflict, error)
            }
            PinError::Store(error) => error.into(),
        })?;
        let dropped = dropped.map(|pin| pin.path);
        let retention = &cluster.member.retention;
        retention.pin(&shared, &pin, dropped.as_ref())?;
        Ok((pin, Some((cluster, members))))
    });
    let (pin, shared) = set.await?;
    if let Some((cluster, members)) = shared
        && !deliver_log(&cluster.context, members).await.is_empty()
    {
        return Err(undelivered(hint));
    }
    Ok(pin_view(pin))
}

fn undelivered(hint: &str) -> Failure {
    let message = format!(
        "the pin is set, but nodes that have or keep the path do not know of it yet: {hint}"
    );
    Failure::new(ErrorKind::Busy, message)
}

/// Removes all revisions of a pin.
pub(crate) async fn unpin(
    services: &Arc<Services>,
    cache: Arc<Cache>,
    pin: String,
) -> Result<(), Failure> {
    let removed =
        services.blocking(
            move |services| match require_write_access(services, &cache)? {
                Some((shared, cluster)) => {
                    Ok::<_, Failure>(cluster.member.retention.unpin(shared.id, &pin)?)
                }
                None => Ok(services.local.store.unpin(&cache.name, &pin)?),
            },
        );
    match removed.await? {
        0 => Err(Failure::new(ErrorKind::NotFound, "no such pin")),
        _ => Ok(()),
    }
}

/// The caveats of a change to a pin of `cache` that was just made.
pub(crate) async fn pin_caveats(services: &Services, cache: &Cache) -> Vec<Caveat> {
    change_caveats(
        services,
        cache.settings.shared_as.is_some(),
        "the pin stays as it was on them",
    )
    .await
}

/// Returns the path of a pin's newest revision, if that is published and in the cache. Blocks on the disk.
///
/// An older revision is never returned instead, since that would roll back the machines that deploy from the pin.
pub(crate) fn published_path(
    services: &Services,
    cache: &Cache,
    name: &str,
) -> Result<Option<StorePath>, StoreError> {
    let contents = services.local.contents(cache);
    match revisions(services, cache, name)?.into_iter().next() {
        // A pin does not protect against `rm --force` or `quarantine --force`.
        Some(pin) if pin.published && contents.has(pin.path.hash())? => Ok(Some(pin.path)),
        _ => Ok(None),
    }
}

/// Returns the revisions of a pin, newest first. Blocks on the disk.
fn revisions(services: &Services, cache: &Cache, name: &str) -> Result<Vec<Pin>, StoreError> {
    let mut pins = services.pins(cache, Some(name))?;
    // The hash makes all members choose the same of two concurrent revisions.
    pins.sort_by_key(|pin| Reverse((pin.created_at, *pin.path.hash())));
    Ok(pins)
}

/// Lists the revisions of all pins that the caller may see. Blocks on the disk.
pub(crate) fn list_pins(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
) -> Result<Vec<PinView>, Failure> {
    let mut pins = services.pins(cache, None)?;
    if *caller != Caller::Admin {
        // Others see only the pins that are published to the cache's readers.
        let may_read = services.may_read(caller, cache);
        pins.retain(|pin| may_read && pin.published);
    }
    if pins.is_empty() {
        return Ok(Vec::new());
    }
    let gaps = find_gaps(services, cache, &pins)?;
    let view = |pin: Pin| {
        let gap = gaps.of_pinned.get(&pin.path);
        PinView {
            missing: gap.map(|gap| gap.full(&cache.settings.store_dir)),
            missing_is_quarantined: gap.and_then(|gap| gaps.paths.get(gap))
                == Some(&GapCause::Quarantine),
            ..pin_view(pin)
        }
    };
    Ok(pins.into_iter().map(view).collect())
}

fn pin_view(pin: Pin) -> PinView {
    PinView {
        name: pin.name,
        path: pin.path,
        keep: pin.keep,
        created_at: pin.created_at,
        published: pin.published,
        missing: None,
        missing_is_quarantined: false,
    }
}

pub(crate) fn is_pin_name(name: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte);
    let has_valid_len = (1..=PIN_NAME_LEN_MAX).contains(&name.len());
    has_valid_len && !name.starts_with('.') && name.bytes().all(fits)
}

fn check_pin(name: &str, keep: Option<u32>) -> Result<(), Failure> {
    if !is_pin_name(name) {
        let message = "a pin's name is 1 to 128 of 0-9A-Za-z+-._ and does not begin with a dot";
        return Err(Failure::bad_request(message));
    }
    if keep.is_some_and(|keep| !(1..=PIN_KEEP_MAX).contains(&keep)) {
        let message = format!("a pin keeps 1 to {PIN_KEEP_MAX} revisions");
        return Err(Failure::bad_request(message));
    }
    Ok(())
}

const PIN_NAME_LEN_MAX: usize = 128;
const PIN_KEEP_MAX: u32 = 1000;
