//! Accepted configuration syntax and error messages.

use std::fs;
use std::time::Duration;

use super::keys::single_keys;
use super::*;

type EnvVars<'a> = &'a [(&'a str, &'a str)];

fn with_sources<T>(file: &str, env: EnvVars, run: fn(&ConfigSources) -> T) -> T {
    let dir = tempfile::tempdir().unwrap();
    let mut sources = ConfigSources::default();
    fs::write(sources.file.insert(dir.path().join("config.toml")), file).unwrap();
    for (name, value) in env.iter().chain(&[("HOME", "/home/somebody")]) {
        sources.env.insert(name.into(), value.into());
    }
    run(&sources)
}

fn load(file: &str, env: EnvVars) -> Result<Config, ConfigError> {
    with_sources(file, env, Config::load)
}

/// The message without the temporary directory's name.
fn message(file: &str, env: EnvVars) -> String {
    let text = load(file, env).unwrap_err().to_string();
    text.rsplit_once('/')
        .filter(|(dir, _)| dir.contains("tmp"))
        .map_or(text.clone(), |(_, rest)| rest.to_owned())
}

#[test]
fn defaults_are_valid_and_their_text_is_a_configuration() {
    let defaults = load("", &[]).unwrap();
    let mut written = load(&defaults_text(), &[]).unwrap();
    // A port in the file is the operator's choice, even if it is the default one.
    assert!(written.cluster.is_listen_set);
    written.cluster.is_listen_set = false;
    assert_eq!(defaults, written);
    assert_eq!(defaults.http.listen.to_string(), "127.0.0.1:7745");
    assert_eq!(
        defaults.data_dir,
        Path::new("/home/somebody/.local/share/attic-node")
    );
    assert_eq!(defaults.push.body_max, 32 << 20);
    assert_eq!(defaults.store.upload_grace, Duration::from_hours(24));
    assert_eq!(defaults.store.size_cap, None);
}

#[test]
fn every_key_is_in_the_defaults_text_and_in_the_environment() {
    let text = defaults_text();
    for key in single_keys() {
        let name = key.full_name();
        assert!(text.contains(&format!("{} = ", key.name())), "{name}");
        assert!(text.contains(&key.env_name()), "{name}");
        let garbage = "\u{1}";
        let config = load("", &[(key.env_name().as_str(), garbage)]);
        let takes_any_text = [
            "data-dir",
            "http.unix-socket",
            "http.guest-socket",
            "auth.token-keys",
            "auth.token-issuer",
            "auth.token-audiences",
            "mesh.ticket-file",
            "pull-through.no-proxy",
            "nix-store.exclude",
            "nix-store.pause-when",
            "nix-store.root",
        ];
        let taken = config.is_ok_and(|config| format!("{config:?}").contains("\\u{1}"));
        assert_eq!(
            taken,
            takes_any_text.contains(&name.as_str()),
            "{name} is read"
        );
    }
}

/// A misspelt level would be parsed as a module name, leaving the log empty.
#[test]
fn an_invalid_log_level_is_refused() {
    let check = |level: &str, fits: bool| {
        let loaded = load("", &[("ATTIC_NODE_LOG_LEVEL", level)]);
        assert_eq!(loaded.is_ok(), fits, "{level:?}: {loaded:?}");
    };
    for level in [
        "off",
        "error",
        "INFO",
        "trace",
        "info,attic_store=debug",
        "warn, attic_node_core::http=trace",
    ] {
        check(level, true);
    }
    for level in [
        "loud",
        "inof",
        "",
        "info,",
        "info,inof",
        "attic_store=loud",
        "=info",
        "attic_store",
        "info debug",
    ] {
        check(level, false);
    }
    assert!(
        message("[log]\nlevel = 'inof'\n", &[])
            .starts_with("config.toml:2: `log.level` is `inof`, wanted off, error, warn,")
    );
}

#[test]
fn repeated_section_is_refused_with_a_hint() {
    let error = message("[mesh]\ncopies = 'all'\n[mesh]\n", &[]);
    assert!(error.contains("[section]: merge it"), "{error}");
}

#[test]
fn later_layers_win() {
    let file = "[http]\nlisten = '127.0.0.1:1'\nconnections-max = 7\n";
    let env = [
        ("ATTIC_NODE_HTTP_LISTEN", "127.0.0.1:2"),
        ("ATTIC_NODE_STORE_SIZE_CAP", "1 GiB"),
    ];
    let config = load(file, &env).unwrap();
    assert_eq!(config.http.listen.port(), 2);
    assert_eq!(config.http.connections_max, 7);
    assert_eq!(config.store.size_cap, Some(1 << 30));
    let mut sources = ConfigSources::from_flags(vec![("http.listen", "[::1]:3".into())]);
    sources.env = [("XDG_DATA_HOME", "/data"), env[0]]
        .map(|(n, v)| (n.into(), v.into()))
        .into();
    let config = Config::load(&sources).unwrap();
    assert_eq!(config.http.listen.to_string(), "[::1]:3");
    assert_eq!(config.data_dir, Path::new("/data/attic-node"));
}

#[test]
fn unknown_keys_are_refused_with_file_line_and_suggestion() {
    let files = [
        ("[x]\n", "1: unknown key `x`"),
        (
            "[http]\n\nlisten-on = 'x'\n",
            "3: unknown key `http.listen-on`, did you mean `http.listen`?",
        ),
        (
            "[storage]\n",
            "1: unknown key `storage`, did you mean `store`?",
        ),
        (
            "http.lisen = 1",
            "1: unknown key `http.lisen`, did you mean `http.listen`?",
        ),
        (
            "api-endpoint = 'x'",
            "1: unknown key `api-endpoint`, did you mean `http.public-url`?",
        ),
        ("colour = true", "1: unknown key `colour`"),
        (
            "[push]\nbody-max = '1 GB or so'",
            "2: `push.body-max` is `1 GB or so`, wanted a size such as \"500 MB\", \
             \"1.5 GiB\" or \"1 TiB\"",
        ),
        (
            "[store]\n\nsize-cap = 0\n",
            "3: `store.size-cap` is `0`, wanted 1 MiB or more; leave it out for \
             no limit",
        ),
        (
            "[http]\nallowed-hosts = ['cache.lan', 'a:1']",
            "2: `http.allowed-hosts` is `a:1`, wanted a host name without a port",
        ),
        ("[http\n", "1: unclosed table, expected `]`"),
    ];
    for (file, expected) in files {
        assert_eq!(message(file, &[]), format!("config.toml:{expected}"));
    }
    let variables = [
        ("ATTIC_NODE_HTTP_LISTN", "x", "HTTP_LISTEN"),
        ("ATTIC_NODE_SIZE_CAP", "1 GiB", "STORE_SIZE_CAP"),
        ("ATTIC_NODE_LISTEN", "127.0.0.1:1", "HTTP_LISTEN"),
    ];
    for (name, value, meant) in variables {
        let expected = format!("{name}: unknown key `{name}`, did you mean `ATTIC_NODE_{meant}`?");
        assert_eq!(message("", &[(name, value)]), expected);
    }
    let expected = "ATTIC_NODE_GC_INTERVAL: `gc.interval` is `0s`, wanted more than zero";
    assert_eq!(message("", &[("ATTIC_NODE_GC_INTERVAL", "0s")]), expected);
}

/// `config check` must report a bad value in the file even if a variable overrides it.
#[test]
fn errors_in_overridden_values_are_reported() {
    let file = "[http]\nlisten = 'here'\nconnections-max = 0\n[gc]\ncolour = 1\ninterval = []\n";
    let env = [
        ("ATTIC_NODE_HTTP_LISTEN", "127.0.0.1:2"),
        ("ATTIC_NODE_PUSH_BODY_MAX", "much"),
        ("ATTIC_NODE_GC_INTERVAL", "1h"),
    ];
    let faults = with_sources(file, &env, ConfigLayers::all_errors);
    let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
    let expected = [
        "ATTIC_NODE_PUSH_BODY_MAX: `push.body-max` is `much`",
        "config.toml:2: `http.listen` is `here`",
        "config.toml:3: `http.connections-max` is `0`",
        "config.toml:5: unknown key `gc.colour`",
        "config.toml:6: `gc.interval` is `[]`",
    ];
    assert_eq!(faults.len(), expected.len(), "{faults:#?}");
    for (error, expected) in faults.iter().zip(expected) {
        assert!(error.contains(expected), "{error}, wanted {expected}");
    }
    assert!(ConfigLayers::all_errors(&ConfigSources::from_flags(Vec::new())).is_empty());
}

/// Free-text keys require quotes.
#[test]
fn names_and_paths_must_be_quoted() {
    for (text, key) in [
        ("data-dir = 3", "data-dir"),
        ("[http]\nunix-socket = true", "unix-socket"),
        ("[mesh]\nname = 3", "name"),
        ("[s3]\nbucket = 3", "bucket"),
    ] {
        let error = load(text, &[]).unwrap_err().to_string();
        assert!(
            error.contains(key) && error.contains("wanted text in quotes"),
            "{error}"
        );
    }
    load("[http]\nconnections-max = 7\n[mesh]\nmdns = false", &[]).unwrap();
}

/// `data-dir = "~/cache"` must not create a folder called `~`.
#[test]
fn tilde_is_expanded_and_implausible_paths_are_refused() {
    let file = "data-dir = '~/cache'\nhttp.unix-socket = '~/s'\nauth.token-keys = ['~/k']\n";
    let config = load(file, &[]).unwrap();
    assert_eq!(config.data_dir, Path::new("/home/somebody/cache"));
    let socket = UnixSocketSetting::At("/home/somebody/s".into());
    assert_eq!(config.http.unix_socket, socket);
    assert_eq!(config.auth.token_keys, [Path::new("/home/somebody/k")]);
    for dir in ["", "/", "$HOME/cache", "s3://cache"] {
        let error = load("", &[("ATTIC_NODE_DATA_DIR", dir)]).unwrap_err();
        let error = error.to_string();
        assert!(
            error.starts_with("ATTIC_NODE_DATA_DIR: `data-dir` is"),
            "{error}"
        );
    }
}

#[test]
fn a_configuration_file_may_be_named_from_home() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("x.toml"), "gc.interval = '7h'").unwrap();
    let mut sources = ConfigSources::default();
    sources.env.insert("HOME".into(), home.path().into());
    sources.file = Some("~/x.toml".into());
    let by_flag = Config::load(&sources).unwrap();
    sources.file = None;
    let variable = ("ATTIC_NODE_CONFIG".into(), "~/x.toml".into());
    sources.env.extend([variable]);
    let by_variable = Config::load(&sources).unwrap();
    for config in [by_flag, by_variable] {
        assert_eq!(config.gc.interval, Duration::from_hours(7));
    }
}

#[test]
fn unrelated_variables_are_ignored() {
    for name in [
        "ATTIC_NODE_CONFIG",
        "ATTIC_NODE_ENDPOINT",
        "ATTIC_NODE_BIN",
        "ATTIC_NODE_CORPUS",
        "ATTIC_NODE_TEST_SEED",
        "ATTIC_NODE_TEST_LARGE",
        "ATTIC_NODE_BENCH_CHUNKS",
        "ATTIC_NODE_WRITE_GOLDEN",
        "ATTIC_NODE_HTTP",
        "ATTIC_NODE_ISTEN",
        "ATTIC_NODE_",
    ] {
        let loaded = load("", &[(name, "x")]);
        assert!(loaded.is_ok(), "{name}: {loaded:?}");
    }
}

#[test]
fn a_named_file_must_exist_and_a_searched_one_need_not() {
    let named = ConfigSources {
        file: Some("/nonexistent/x.toml".into()),
        ..ConfigSources::default()
    };
    let error = Config::load(&named).unwrap_err().to_string();
    assert!(error.starts_with("read configuration "), "{error}");
    let mut searched = ConfigSources::default();
    searched.env.insert("HOME".into(), "/nonexistent".into());
    assert!(ConfigLayers::read(&searched).is_ok());
}

#[test]
fn show_names_the_origin_of_a_value() {
    let mut sources = ConfigSources::from_flags(vec![("store.size-cap", "2 GiB".into())]);
    sources.env.insert(
        "ATTIC_NODE_HTTP_ALLOWED_HOSTS".into(),
        "a.lan, b.lan".into(),
    );
    sources.env.insert("HOME".into(), "/nonexistent".into());
    let text = ConfigLayers::read(&sources).unwrap().show().unwrap();
    assert!(text.contains("# From: command line (store.size-cap)\nsize-cap = \"2 GiB\"\n"));
    let hosts = "# From: ATTIC_NODE_HTTP_ALLOWED_HOSTS\nallowed-hosts = [\"a.lan\", \"b.lan\"]\n";
    assert!(text.contains(hosts), "{text}");
}

#[test]
fn relaying_that_cannot_work_is_refused() {
    let peer = "12D3KooWRYyfRQXYSSu1fyfQ8xLBbbWkBgBGx1y8Ao3nBqyDsSKh";
    let relay = format!("mesh.relays = [\"/ip4/192.0.2.7/tcp/7746/p2p/{peer}\"]\n");
    let punching = "mesh.hole-punching = true\n";
    let fine = [
        relay.clone(),
        format!("{relay}{punching}"),
        punching.to_owned(),
    ];
    for text in fine {
        assert!(load(&text, &[]).is_ok(), "{text}");
    }
    let client_off = format!("{relay}mesh.relay-client = false\n");
    let rows = [
        (client_off.as_str(), "mesh.relay-client"),
        ("mesh.deadline = \"10h\"", "mesh.deadline"),
        ("mesh.upload-rate-max = 0", "mesh.upload-rate-max"),
    ];
    for (text, key) in rows {
        let error = load(text, &[]).unwrap_err().to_string();
        assert!(error.contains(key), "{error}");
    }
}

const KEY: &str = "cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY=";

#[test]
fn upstreams_are_tables_with_a_url_and_keys() {
    let text = format!(
        "[[upstream]]\nurl = 'https://cache.nixos.org'\npublic-keys = ['{KEY}']\n\
         [[upstream]]\nurl = 'http://a.lan/b'\npublic-keys = '{KEY}'\npriority = 7\n\
         caches = ['main']\nconnect-timeout = '1s'\ntimeout = '2s'\n"
    );
    let upstreams = load(&text, &[]).unwrap().upstreams;
    assert_eq!(upstreams.len(), 2);
    assert_eq!(upstreams[0].url.as_str(), "https://cache.nixos.org/");
    assert_eq!(upstreams[0].public_keys[0].to_string(), KEY);
    assert_eq!(upstreams[0].priority, None);
    assert!(upstreams[0].caches.is_empty());
    assert_eq!(upstreams[0].timeout, Duration::from_secs(15));
    assert_eq!(upstreams[1].url.as_str(), "http://a.lan/b/");
    assert_eq!(upstreams[1].priority, Some(7));
    assert_eq!(upstreams[1].caches[0].as_str(), "main");
    assert_eq!(upstreams[1].connect_timeout, Duration::from_secs(1));
    assert!(load("", &[]).unwrap().upstreams.is_empty());
}

#[test]
fn upstream_errors_name_file_and_line() {
    let url = "url = 'https://h'\n";
    let keys = format!("public-keys = ['{KEY}']\n");
    let many: String = (0..17)
        .map(|number| format!("[[upstream]]\nurl = 'https://h{number}'\n{keys}"))
        .collect();
    let rows: [(String, &str); 12] = [
        (
            format!("[[upstream]]\n{url}public-key = ['{KEY}']\n"),
            "config.toml:3: unknown key `upstream.public-key`, did you mean `upstream.public-keys`?",
        ),
        (
            format!("[[upstreams]]\n{url}"),
            "config.toml:1: unknown key `upstreams`, did you mean `upstream`?",
        ),
        (
            format!("[upstream]\n{url}"),
            "config.toml:1: `upstream` is `table`, wanted tables that begin with [[upstream]]",
        ),
        (
            "upstream = ['https://h']".to_owned(),
            "config.toml:1: `upstream` is `string`, wanted tables that begin with [[upstream]]",
        ),
        (
            format!("\n[[upstream]]\n{url}"),
            "config.toml:2: `upstream.public-keys` is `unset`, wanted at least one key",
        ),
        (
            format!("[[upstream]]\n{keys}"),
            "config.toml:1: `upstream.url` is `unset`, wanted the URL of a binary cache",
        ),
        (
            format!("[[upstream]]\n{url}public-keys = ['x']\n"),
            "config.toml:3: `upstream.public-keys` is `x`, wanted a key, \"name:base64\"",
        ),
        (
            format!("[[upstream]]\nurl = 'ftp://h'\n{keys}"),
            "config.toml:2: `upstream.url` is `ftp://h`, wanted the URL of a binary cache",
        ),
        (
            format!("[[upstream]]\n{url}{keys}timeout = '0s'\n"),
            "config.toml:4: `upstream.timeout` is `0s`, wanted more than zero",
        ),
        (
            format!("[[upstream]]\n{url}{keys}caches = ['no name']\n"),
            "config.toml:4: `upstream.caches` is `no name`, wanted the name of a cache: up to 50 letters, digits, -, _ or +, with a letter or digit first",
        ),
        (
            format!("[[upstream]]\n{url}{keys}[[upstream]]\n{url}{keys}"),
            "config.toml:4: `upstream.url` is `https://h/`, wanted an upstream that is not there yet",
        ),
        (many, "wanted no more than 16 upstreams"),
    ];
    for (text, expected) in rows {
        let error = load(&text, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}, wanted {expected}");
    }
}

#[test]
fn shown_upstreams_can_be_read_again() {
    let text = format!("[[upstream]]\nurl = 'https://h/a'\npublic-keys = ['{KEY}']\n");
    let shown = with_sources(&text, &[], ConfigLayers::read)
        .unwrap()
        .show()
        .unwrap();
    assert!(shown.contains("config.toml:1\n[[upstream]]"), "{shown}");
    assert_eq!(
        load(&shown, &[]).unwrap().upstreams,
        load(&text, &[]).unwrap().upstreams
    );
}

#[test]
fn nix_gets_the_public_url_unless_its_port_is_open_on_loopback_only() {
    for (listen, url, is_named) in [
        ("127.0.0.1:7745", "http://desk:7745", false),
        ("0.0.0.0:7745", "http://desk:7745", true),
        ("127.0.0.1:7745", "http://desk", true),
        ("127.0.0.1:7745", "https://desk:7745", true),
    ] {
        let file = format!("[http]\nlisten = '{listen}'\npublic-url = '{url}'");
        let http = load(&file, &[]).unwrap().http;
        assert_eq!(http.url_for_nix().is_some(), is_named, "{file}");
    }
}

fn show(file: &str, env: EnvVars) -> Result<String, ConfigError> {
    with_sources(file, env, |sources| ConfigLayers::read(sources)?.show())
}

#[test]
fn an_invalid_configuration_is_not_shown() {
    for file in ["[log]\nlevel = 'inof'", "[http]\ntls-key = '/key'"] {
        assert!(show(file, &[]).is_err(), "{file}");
    }
    let without_home = ConfigLayers::read(&ConfigSources::from_flags(Vec::new())).unwrap();
    assert!(without_home.show().is_ok());
}

#[test]
fn passwords_in_urls_are_never_repeated() {
    for url in [
        "https://ci:sesame@h",
        "ci:open sesame@h",
        "ftp://a:b/sesame@h",
    ] {
        for key in [
            "[[upstream]]\nurl",
            "[s3]\nendpoint",
            "[http]\npublic-url",
            "[log]\notlp-endpoint",
        ] {
            let message = load(&format!("{key} = '{url}'"), &[]).unwrap_err().message;
            assert!(message.contains(":***@h") && !message.contains("sesame"));
        }
    }
    let hook = "[nix-store]\npause-when = 'curl https://ci:sesame@h'";
    assert!(show(hook, &[]).unwrap().contains("curl https://ci:***@h"));
}

#[test]
fn a_pattern_that_matches_no_name_is_an_error_and_excludes_everything() {
    let variable = "ATTIC_NODE_NIX_STORE_EXCLUDE";
    for pattern in [
        "secret-*, payroll-*",
        "secret-* payroll-*",
        "\"secret-*",
        "secret-[0-9]",
        "^secret",
        "secret.*",
        "secrets?",
        "geheim-ü",
        "psz32zc269jz40cx0spbf4rz4k0q39dj-secret",
        "",
    ] {
        let file = format!("[nix-store]\nexclude = ['fine-*', '{pattern}']");
        assert_eq!(load(&file, &[]).unwrap().nix_store.exclude, ["*"]);
        let faults = with_sources(&file, &[], ConfigLayers::all_errors);
        assert!(faults[0].message.contains(&format!("is `{pattern}`")));
        assert!(show(&file, &[]).is_err());
    }
    let config = load("", &[(variable, "secret-*\r\n*.key, g++-*\t.**")]).unwrap();
    assert_eq!(
        config.nix_store.exclude,
        ["secret-*", "*.key", "g++-*", ".**"]
    );
}

#[test]
fn the_settings_of_a_bucket_are_trimmed_and_refused_in_quotes() {
    let env = [
        ("ATTIC_NODE_S3_BUCKET", "nix-cache\r"),
        ("ATTIC_NODE_S3_ENDPOINT", "http://h:3900/ "),
        ("ATTIC_NODE_S3_REGION", "garage\r"),
        ("ATTIC_NODE_S3_PREFIX", "\r"),
        ("ATTIC_NODE_S3_PATH_STYLE", "true\r"),
        ("ATTIC_NODE_S3_ACCESS_KEY_ID_FILE", "/id\r"),
        ("ATTIC_NODE_S3_SECRET_ACCESS_KEY_FILE", "/secret"),
    ];
    let s3 = load("", &env).unwrap().s3.unwrap();
    assert_eq!(
        [s3.bucket, s3.region.unwrap(), s3.prefix],
        ["nix-cache", "garage", ""]
    );
    assert_eq!(s3.endpoint.as_deref(), Some("http://h:3900"));
    assert_eq!(s3.path_style, Some(true));
    assert_eq!(s3.key_files, Some(("/id".into(), "/secret".into())));

    for (name, value) in [
        ("ATTIC_NODE_S3_BUCKET", "\"nix-cache\""),
        ("ATTIC_NODE_S3_PREFIX", "\"\""),
        ("ATTIC_NODE_S3_ENDPOINT", "'http://h:3900/'"),
        ("ATTIC_NODE_S3_REGION", "“garage”"),
        ("ATTIC_NODE_S3_REGION", "eu\nwest"),
        ("ATTIC_NODE_S3_ENDPOINT", "http://h:3900\\"),
    ] {
        let error = load("", &[env[0], (name, value)]).unwrap_err().to_string();
        assert!(error.starts_with(name), "{error}");
    }
}
