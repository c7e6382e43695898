// The parts of the node's API that the page uses. node/src/api defines them.

type Child = Node | string | false | null | undefined;
type Rights = Record<string, number | undefined>;
type Problem = { severity: string; title: string; detail: string; remedy: string; for_administrator?: boolean };
type Source = "local" | "peers" | "nix_stores" | "bucket" | "upstreams";
type Pusher = { node: string; name?: string; ci_job?: boolean; subject?: string; at: number; build_seconds?: number };
type Savings = { since: number; builds: number; build_seconds: number; untimed_builds: number; bytes: number };
type OwnBuilds = {
  only_here_paths: number;
  only_here_bytes: number;
  is_estimate?: boolean;
  because: string;
  not_on_server_paths?: number;
  servers?: Record<string, string>;
};
type Caveats = { caveats?: { kind: "warning" | "item" | "hint"; text: string }[] };
type Outcome = Caveats | null;
type SizedPath = { path: string; nar_size: number; from_nix_store?: boolean };

interface CacheView {
  name: string;
  public: boolean;
  needs_token?: boolean;
  closed_at_public_url: boolean;
  shared: boolean;
  founded_as?: string;
  tenant: boolean;
  store_dir: string;
  public_key: string;
  old_public_keys: string[];
  retention_seconds: number | null;
  rights: Rights;
}

interface Advice {
  office_commands: string;
  what_leaves: string;
  trust: string;
  loopback_address: string;
  needed_paths: string;
  module_for_public_cache: string;
  module_for_private_cache: string;
}

interface About {
  version: string;
  public_url: string | null;
  admin: boolean;
  visitor: boolean;
  service: boolean;
  in_cluster?: boolean;
  machine?: string;
  cluster?: string;
  shell?: { options: string; token_file: string; is_nixos: boolean };
  caches: CacheView[];
  problems: Problem[];
}

interface Build {
  path: string | null;
  member: string | null;
  seconds: number;
  is_awaited: boolean;
}

interface Status {
  counted_since: number;
  savings: Savings;
  own_builds?: OwnBuilds;
  delta_saved_bytes: number;
  sent: Record<Source, number>;
  store: { disk_bytes: number; free_bytes?: number };
  nix_store: { state: string; paths: number; served_bytes: number };
  builds: { under_way: Build[]; fetched: number; saved_seconds: number };
  cluster?: object;
  bucket?: { waiting: number };
  next_collection_at: number;
}

interface PathReport extends SizedPath {
  closure: SizedPath[];
  closure_paths: number;
  closure_bytes: number;
  closure_missing: number;
  here: boolean;
  durable: boolean;
  has_bucket: boolean;
  holders: string[];
  holders_off: string[];
  reference_count: number;
  referrers: string[];
  pins: string[];
  referrer_pins: string[];
  expiry: { when: "never" } | { when: "pinned" } | { when: "after" | "not_before"; at: number };
  pushed_by: Pusher | null;
}

interface Ticket {
  id: string;
  uses_left?: number;
  role: string;
  read: string[];
  write: string[];
  expires: number;
  withdrawn: boolean;
  person?: string;
  used_by?: { node: string; name: string | null }[];
  used_by_jobs?: boolean;
}

interface Peer {
  node: string;
  name?: string;
  people?: string[];
  version?: string;
  state: string;
  reason?: string;
  route?: "direct" | "relayed" | "out_of_reach";
  url?: string;
  via?: string;
  via_name?: string;
  needs_upgrade?: boolean;
  role: string;
  read: string[];
  write: string[];
  no_key?: boolean;
  admin: boolean;
  pending?: boolean;
  is_self?: boolean;
  temporary?: boolean;
  shares_store?: boolean;
  keeps_all?: boolean;
  paused?: boolean;
  not_dialed?: boolean;
  rtt_ms?: number;
  last_seen?: number;
  address?: string;
  direction?: string;
  sent_bytes: number;
  received_bytes: number;
  verdict?: { problems: Problem[]; savings: Savings; own_builds?: OwnBuilds };
}

interface RightsReply extends Caveats {
  pending: boolean;
}

interface Token {
  id: string;
  subject: string;
  expires_at: number;
  revoked_at?: number;
  caches: Record<string, Rights>;
}

interface Answers {
  "GET about?shell=true": About;
  "GET advice": Advice;
  "GET status?recent=true": Status;
  "GET traffic": { start: number; sent: Record<Source, number> }[];
  "GET usage": { caches: { name: string; paths: number; file_bytes: number }[] };
  "GET pushes": (SizedPath & { cache: string; at: number; pushed_by: Pusher | null })[];
  "GET gc/next": { freed_bytes: number; evicted_paths: number; expired: { cache: string; paths: number; named?: string[] }[] };
  "GET peers?all=true": Peer[];
  "GET peers?all=true&verdicts=true": Peer[];
  "PUT peers/*/admin": RightsReply;
  "PATCH peers/*/rights": RightsReply;
  "POST peers/*/revoke": Outcome;
  "POST cluster/invites": { ticket: string };
  "POST advice/install": string;
  "GET cluster/tickets": Ticket[];
  "POST cluster/tickets/revoke": { unheeding: { node: string; name?: string }[] };
  "GET peers/*/revocation": Caveats;
  "GET tokens": Token[];
  "POST tokens": Token & Caveats & { token: string };
  "POST tokens/revoke": Outcome;
  "GET caches/*/search?q=*&after=*": { paths: SizedPath[]; next: string | null };
  "GET caches/*/paths/*": PathReport;
  "GET caches/*/pins": { name: string; path: string; keep: number; published: boolean }[];
  "PUT caches/*/pins/*": Outcome;
  "DELETE caches/*/pins/*": Outcome;
  "POST caches/*/remove": Caveats & { absent: string[]; pinned: object[]; needed_by?: string[] };
}
