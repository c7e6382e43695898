//! What the node keeps about pushes between requests.

use crate::auth::pushers::SubjectPushLog;
use crate::local_node::LocalNode;
use crate::service::caches::recent_pushes::RecentPushes;
use crate::service::push::attic_plans::AtticPlans;
use crate::service::push::sessions::PushSessionTable;

pub(crate) struct PushState {
    pub(crate) sessions: PushSessionTable,
    pub(super) attic_plans: AtticPlans,
    pub(crate) recent: RecentPushes,
    pub(crate) log: SubjectPushLog,
}

impl PushState {
    pub(crate) fn new(local: &LocalNode) -> Self {
        let config = &local.config.push;
        Self {
            sessions: PushSessionTable::new(config.sessions_max, config.session_idle),
            attic_plans: AtticPlans::default(),
            recent: RecentPushes::default(),
            log: SubjectPushLog::new(local.data.pushers()),
        }
    }
}
