//! The inputs of the policy for automatic pushes: the options of a push, and the attributes of each of its paths.
//! `gather.rs` fills them in, and `rules.rs` decides from them. Paths refer to each other by their index in one list.

use crate::auto_push::policy::working_tree::PersonalFile;

/// The command that pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushTrigger {
    /// The background service that pushes the queue of this machine's builds, or the command `queue`.
    Queue,
    /// `watch-store`, which pushes the paths that appear in the Nix store, and so queues sources too.
    StoreWatcher,
    /// `exec` or `ci`, which push all that one command or CI job builds.
    Job,
    /// `push`. Its arguments count as queued, and are sent whatever they are.
    Manual,
}

impl PushTrigger {
    /// Whether the paths leave the machine although no user has asked for them.
    pub fn is_automatic(self) -> bool {
        matches!(self, Self::Queue | Self::StoreWatcher)
    }
}

/// The properties of a push that apply to all of its paths.
#[derive(Clone, Copy, Debug)]
pub struct PushOptions {
    pub command: PushTrigger,
    pub is_public: bool,
    /// Whether only packages are sent, with what they refer to.
    pub packages_only: bool,
}

/// All that the policy knows about one path. The default is a public path that the cache has.
#[derive(Clone, Debug, Default)]
pub struct PathAttributes {
    /// The paths that it refers to.
    pub references: Vec<usize>,
    /// The paths that it was built with. Empty if it is published, since they no longer matter then.
    pub inputs: Vec<usize>,
    pub kind: PathKind,
    /// Whether it consists of at most 128 KiB of text and links.
    pub is_small_text: bool,
    /// Whether it is small text with known inputs, such as a setup hook. If it was made only from such text and public
    /// paths, it is tooling. Many projects share that, so it holds no build back even if a private cache has it.
    pub may_be_tooling: bool,
    /// Whether the derivation of a shell names it, perhaps through other builds that are not packages.
    pub is_used_by_shell: bool,
    /// Whether it has a signature. A source without one has never left this machine.
    pub is_signed: bool,
    /// Whether Nix has fetched it from a binary cache.
    pub is_fetched: bool,
    /// What makes this [`PathKind::Tree`] somebody's working tree.
    pub personal_file: Option<PersonalFile>,
    /// Whether its derivation has `atticNodePublish = false`.
    pub is_unshared: bool,
    /// Whether a user has given it as an argument to `push` or `ci finish`.
    pub is_named: bool,
    /// Whether it comes from a private cache.
    pub privacy: PathPrivacy,
    /// Whether the cache has quarantined it.
    pub quarantined: QuarantineMatch,
    /// Whether it was queued for this push itself, and is not merely a reference or an input of such a path.
    pub is_queued: bool,
    /// Whether the push would have to upload it.
    pub is_missing: bool,
    /// Whether the cache or an upstream has these contents.
    pub is_published: bool,
    /// Whether `--exclude` or `--size-max` leaves it out.
    pub is_excluded: bool,
    /// Whether `exec` or `ci` has reserved it to push it itself, perhaps to a private cache.
    pub is_reserved: bool,
    /// Whether an earlier attempt has held a build back because of this input.
    pub has_blocked_build: bool,
    /// Whether it has a public upstream's verified signature.
    pub is_signed_by_upstream: bool,
    /// Whether a path with that signature refers to it, and it is content-addressed. Its contents are public then.
    pub is_source_of_upstream: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PathKind {
    /// A build whose `src` or `srcs` is source code, and that Nix does not prefer to run locally. Or one with
    /// `atticNodePublish = true`.
    #[default]
    Package,
    /// A file that evaluation or a user has added.
    Source,
    /// A directory that evaluation or a user has added, such as a working tree.
    Tree,
    /// A path that Nix has made by running a derivation with a fixed hash.
    Download,
    /// The variables of a shell, as `nix develop` records them or `mkShell` builds them.
    Shell,
    /// Any other build, such as a dotfile, a wrapper, a system or an image.
    OtherBuild(NoPackageReason),
}

/// Why a build does not count as a package.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoPackageReason {
    /// Its derivation has `preferLocalBuild`, or `allowSubstitutes = false`.
    PrefersLocal,
    /// Its derivation has neither `src` nor `srcs`.
    NoSrc,
    /// Its `src` is a single local file, a package, or was not made from a tree or download.
    SrcIsNotSourceCode,
    /// Its `src` is a build that is missing from this store.
    MissingSrc,
    /// Its derivation is missing from this store, as is usual on a remote builder.
    MissingDerivation,
}

impl NoPackageReason {
    /// Whether the build may be a package after all, and this store is only missing what would show that.
    pub fn is_uncertain(self) -> bool {
        matches!(self, Self::MissingSrc | Self::MissingDerivation)
    }

    /// The reason as a clause about the build.
    pub fn describe(self) -> &'static str {
        match self {
            Self::PrefersLocal => {
                "its derivation has `preferLocalBuild` or `allowSubstitutes = false`"
            }
            Self::NoSrc => "its derivation has no `src`",
            Self::SrcIsNotSourceCode => {
                "its `src` is neither a source directory nor fetched by a derivation, such as `pkgs.fetchurl`"
            }
            Self::MissingSrc => "its `src` is not in this Nix store",
            Self::MissingDerivation => "its derivation is not in this Nix store",
        }
    }
}

/// Whether a path comes from a private cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PathPrivacy {
    /// The cache's readers may see it.
    #[default]
    Public,
    /// No member that is online can tell.
    Unknown,
    /// Nix has fetched it, and a cache that may serve it to anybody does not answer.
    Unconfirmed,
    /// A private cache has stored or signed it, or Nix has fetched it and no cache serves it without a login.
    Private {
        /// Whether such a cache has it now.
        is_stored: bool,
    },
}

/// Whether this machine's copy of a path has the contents that were quarantined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuarantineMatch {
    /// There is no quarantine, or Nix has built the path again since.
    #[default]
    No,
    /// The quarantined contents were other bytes.
    OtherBytes,
    /// The quarantined contents were these bytes, or may have been.
    TheseBytes,
    /// Nix has built the path again, and got the very bytes that were found to be bad.
    Reproduced,
}
