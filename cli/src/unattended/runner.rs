//! Identifies the current CI job from the environment variables of its CI service. That tells the steps of one job from
//! other jobs on the same machine, and shows when a job that never ran `ci finish` must have ended.

use serde::{Deserialize, Serialize};

use crate::machine::proxy::{ProcessEnvironment, environments};

/// Both fields are empty under an unknown CI service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobIdentity {
    /// The same in all steps of a job, and in no other job.
    pub(crate) job: String,
    /// The runner's slot, which runs one job at a time. It is the same only for jobs that cannot run at once.
    slot: String,
}

impl JobIdentity {
    /// Reads the identity from this process, or else from one of its ancestors, since sudo drops the variables.
    pub(crate) fn find() -> Self {
        environments()
            .find_map(|environment| Self::from_environment(&environment))
            .unwrap_or_default()
    }

    fn from_environment(environment: &ProcessEnvironment) -> Option<Self> {
        let mut identity = Self::default();
        let value = |name: &&str| environment.get(*name).filter(|value| !value.is_empty());
        for (job, slot) in SERVICES {
            if value(&job[0]).is_none() {
                continue;
            }
            for name in job {
                identity.job += &format!("{name}={} ", value(name).map_or("", String::as_str));
            }
            let parts: Option<Vec<&String>> = slot.iter().map(value).collect();
            identity.slot += &format!("{:?}", parts.unwrap_or_default());
            if slot.iter().any(|name| value(name).is_none()) {
                // A slot that is not known must equal no other.
                identity.slot += &identity.job;
            }
        }
        (!identity.job.is_empty()).then_some(identity)
    }

    /// Whether this job could only begin after `other` had ended.
    pub(crate) fn is_successor_of(&self, other: &Self) -> bool {
        self.job != other.job && self.slot == other.slot
    }

    /// Whether this step may finish the job `started`. One without an identity, as when a person cleans up, always may.
    pub(crate) fn may_finish(&self, started: &Self) -> bool {
        self.job.is_empty() || started.job.is_empty() || self.job == started.job
    }
}

/// The variables for job and slot of GitHub Actions, GitLab CI, Buildkite, Jenkins and CircleCI.
const SERVICES: [(&[&str], &[&str]); 5] = [
    (
        &[
            "GITHUB_RUN_ID",
            "GITHUB_RUN_ATTEMPT",
            "GITHUB_JOB",
            "RUNNER_NAME",
        ],
        &["RUNNER_NAME", "RUNNER_TEMP"],
    ),
    (&["CI_JOB_ID"], &["CI_RUNNER_ID", "CI_CONCURRENT_ID"]),
    (&["BUILDKITE_JOB_ID"], &["BUILDKITE_AGENT_ID"]),
    (&["BUILD_TAG"], &["NODE_NAME", "EXECUTOR_NUMBER"]),
    (&["CIRCLE_WORKFLOW_JOB_ID"], &["CIRCLE_WORKFLOW_JOB_ID"]),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn gitlab(job: &str, slot: &str) -> JobIdentity {
        let variables = [
            ("CI_JOB_ID", job),
            ("CI_RUNNER_ID", "7"),
            ("CI_CONCURRENT_ID", slot),
        ];
        let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        JobIdentity::from_environment(&environment.into()).unwrap_or_default()
    }

    #[test]
    fn only_a_job_in_the_same_slot_shows_that_another_has_ended() {
        assert!(gitlab("2", "0").is_successor_of(&gitlab("1", "0")));
        assert!(!gitlab("2", "1").is_successor_of(&gitlab("1", "0")));
        assert!(!gitlab("2", "").is_successor_of(&gitlab("1", "")));
        assert!(!gitlab("", "").is_successor_of(&gitlab("", "")));
    }
}
