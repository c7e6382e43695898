//! What the node knows about the way through its public URL: whether it works, and whether its proxy marks requests.
//!
//! A request is *marked* if it has a header such as `X-Forwarded-For`. Without one, a visitor's request looks like a
//! local one. So until the proxy is known to mark requests, all of them count as from outside. A visitor can send any
//! header, so only two kinds of request prove it: the node's own [probe], and the WebSocket of an admitted member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use url::Url;

use crate::local_node::LocalNode;
use crate::service::public_url::probe::{ProbeRoute, UrlFailure, UrlFailureKind};
use crate::sys::file::{FileSecrecy, read_file, replace_file};
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::{blocking, spawn};

pub(crate) mod probe;

pub(crate) struct PublicUrl {
    local: Arc<LocalNode>,
    pub(crate) url: Url,
    findings: Mutex<Findings>,
    /// Follows `findings`, for each request to read without a lock.
    hides_visitors: AtomicBool,
    /// Held during a probe of the marks. Has the time of the last one that a request has prompted.
    probing: Arc<tokio::sync::Mutex<Option<Instant>>>,
    awaited: Mutex<Option<AwaitedProbe>>,
    /// Held while the findings are changed and saved.
    saving: tokio::sync::Mutex<()>,
    outage: Mutex<Option<Outage>>,
}

/// Kept across restarts, because a network may be unable to reach its own address, and members may be off.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Findings {
    url: String,
    /// Whether the last probe that has arrived was marked.
    marks_probes: Option<bool>,
    /// Whether the last WebSocket of a member was marked. Members may come through another proxy than the probe.
    marks_members: Option<bool>,
    /// Whether this node has ever opened a WebSocket to itself.
    was_opened: bool,
}

struct AwaitedProbe {
    nonce: String,
    is_marked: Option<bool>,
}

/// The last check has failed.
#[derive(Clone)]
pub(crate) struct Outage {
    pub(crate) failure: UrlFailure,
    /// Whether a way that has worked before has stopped working.
    pub(crate) is_new: bool,
    /// Whether the check before has failed too, so that this is more than a restart of the proxy.
    pub(crate) is_lasting: bool,
}

impl Findings {
    /// Whether the proxy marks requests; `None` while nothing has shown it.
    fn marks(&self) -> Option<bool> {
        self.marks_probes
            .into_iter()
            .chain(self.marks_members)
            .min()
    }

    fn record_probe(&mut self, is_marked: bool) {
        // The proxy was corrected, and members may keep their old connections for days.
        if is_marked && self.marks_probes == Some(false) {
            self.marks_members = None;
        }
        self.marks_probes = Some(is_marked);
    }
}

impl PublicUrl {
    /// Returns `None` without `http.public-url`. Findings that are unreadable, or about another URL, are found anew.
    pub(crate) fn load(local: &Arc<LocalNode>) -> Option<Self> {
        let url = local.config.http.public_url.clone()?;
        let text = read_file(&local.data.public_url()).unwrap_or_default();
        let saved = serde_json::from_str::<Findings>(&text).ok();
        let findings = saved.filter(|saved| saved.url == url.as_str());
        let findings = findings.unwrap_or_else(|| Findings {
            url: url.to_string(),
            ..Findings::default()
        });
        let has_proxy = local.config.http.proxy_url().is_some();
        Some(Self {
            local: Arc::clone(local),
            url,
            hides_visitors: AtomicBool::new(has_proxy && findings.marks() != Some(true)),
            findings: Mutex::new(findings),
            probing: Arc::default(),
            awaited: Mutex::default(),
            saving: tokio::sync::Mutex::default(),
            outage: Mutex::default(),
        })
    }

    /// Whether a visitor's request may look like a local one.
    pub(crate) fn hides_visitors(&self) -> bool {
        self.hides_visitors.load(Ordering::Relaxed)
    }

    pub(crate) fn is_known_to_hide_visitors(&self) -> bool {
        self.hides_visitors() && self.findings.lock().marks().is_some()
    }

    pub(crate) fn outage(&self) -> Option<Outage> {
        self.outage.lock().clone()
    }

    pub(crate) fn record_arrival(&self, nonce: &str, is_marked: bool) {
        if let Some(awaited) = &mut *self.awaited.lock()
            && awaited.nonce == nonce
        {
            // The proxy's log has the nonce, so only the first arrival counts.
            awaited.is_marked.get_or_insert(is_marked);
        }
    }

    pub(crate) async fn record_member(&self, is_marked: bool) {
        self.update(|findings| findings.marks_members = Some(is_marked))
            .await;
    }

    /// Probes the marks because a marked request suggests that the proxy was started or corrected. As anybody can send
    /// one, this does nothing during another probe, or soon after the last.
    pub(crate) async fn reconsider(self: &Arc<Self>) {
        let Ok(mut last) = Arc::clone(&self.probing).try_lock_owned() else {
            return;
        };
        if last.is_some_and(|last| last.elapsed() < PROMPTED_PAUSE) {
            return;
        }
        let this = Arc::clone(self);
        let probe = spawn(async move {
            this.probe_marks().await;
            *last = Some(Instant::now());
        });
        let _ = tokio::time::timeout(PROMPTED_WAIT, probe).await;
    }

    /// Probes the marks, and for a member also whether a WebSocket opens.
    pub(crate) async fn check(&self, is_member: bool) {
        let marks = async {
            let _probing = self.probing.lock().await;
            self.probe_marks().await
        };
        let open = async {
            if is_member {
                probe::open_own(&self.local.config, &self.url).await.err()
            } else {
                None
            }
        };
        let (has_arrived, failure) = tokio::join!(marks, open);
        if is_member && failure.is_none() {
            self.update(|findings| findings.was_opened = true).await;
        }
        let findings = self.findings.lock().clone();
        let has_proxy = self.local.config.http.proxy_url().is_some();
        let mut outage = self.outage.lock();
        *outage = failure.map(|failure| Outage {
            is_new: match failure.kind {
                UrlFailureKind::BadCertificate => findings.was_opened,
                // If the server in front is up, only the way from inside may be blocked.
                _ => {
                    has_proxy
                        && !has_arrived
                        && (findings.was_opened || findings.marks_probes.is_some())
                }
            },
            is_lasting: outage.is_some(),
            failure,
        });
    }

    /// Returns whether a probe has arrived.
    async fn probe_marks(&self) -> bool {
        if self.local.config.http.proxy_url().is_none() {
            return false;
        }
        for route in [ProbeRoute::Network, ProbeRoute::Loopback] {
            let nonce = data_encoding::HEXLOWER.encode(&random::<16>());
            *self.awaited.lock() = Some(AwaitedProbe {
                nonce: nonce.clone(),
                is_marked: None,
            });
            probe::send(&self.url, route, &nonce).await;
            let awaited = self.awaited.lock().take();
            if let Some(is_marked) = awaited.and_then(|awaited| awaited.is_marked) {
                self.update(|findings| findings.record_probe(is_marked))
                    .await;
                return true;
            }
        }
        false
    }

    async fn update(&self, change: impl FnOnce(&mut Findings)) {
        let _saving = self.saving.lock().await;
        let mut findings = self.findings.lock().clone();
        change(&mut findings);
        if *self.findings.lock() == findings {
            return;
        }
        let has_proxy = self.local.config.http.proxy_url().is_some();
        let hides_visitors = has_proxy && findings.marks() != Some(true);
        self.hides_visitors.store(hides_visitors, Ordering::Relaxed);
        let text = serde_json::to_string(&findings).expect("findings are plain data");
        *self.findings.lock() = findings;
        let file = self.local.data.public_url();
        let saved = blocking(move || replace_file(&file, &text, FileSecrecy::Public));
        if let Err(error) = saved.await {
            tracing::warn!(
                cause = chain(&error),
                "save the findings about the public URL"
            );
        }
    }
}

const PROMPTED_PAUSE: Duration = Duration::from_secs(2);
/// The request that prompts a probe waits this long for it, so that the machine is open by the time it is answered.
const PROMPTED_WAIT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmarked_member_outweighs_marked_probes_until_the_proxy_is_corrected() {
        let mut findings = Findings::default();
        assert_eq!(findings.marks(), None);
        findings.record_probe(true);
        findings.marks_members = Some(false);
        findings.record_probe(true);
        assert_eq!(findings.marks(), Some(false));
        findings.record_probe(false);
        findings.record_probe(true);
        assert_eq!(findings.marks(), Some(true));
    }
}
