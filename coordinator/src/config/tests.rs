//! Tests of loading and validating configuration files.

#![allow(clippy::unwrap_used)]
use super::*;

const VALID_CONFIG: &str = r#"
    [server]
    listen = "127.0.0.1:7700"
    internal_listen = "127.0.0.1:7750"
    [cluster]
    data_dir = "d"
    bootstrap = true
    secret_file = "s"
    [postgres]
    password_file = "p"
"#;

fn load(text: &str) -> Result<Config, ConfigError> {
    let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
    std::fs::write(file.path(), text).unwrap();
    Config::load(file.path())
}

#[test]
fn omitted_settings_get_defaults() {
    let config = load(VALID_CONFIG).unwrap();
    assert_eq!(config.cluster.shards, 12);
    assert_eq!(config.internal_url(), "http://127.0.0.1:7750");
    let serialized = toml::to_string(&config).unwrap();
    assert_eq!(load(&serialized).unwrap(), config);
}

#[test]
fn invalid_setting_is_reported_by_key() {
    let rejected_key = |from: &str, to: &str| {
        let text = VALID_CONFIG.replace(from, to);
        assert_ne!(text, VALID_CONFIG, "the configuration does not contain {from}");
        match load(&text) {
            Err(ConfigError::InvalidValue { key, .. }) => key,
            other => panic!("{to}: {other:?}"),
        }
    };
    let bootstrap = "bootstrap = true";
    assert_eq!(rejected_key(bootstrap, ""), "cluster.join");
    assert_eq!(rejected_key(bootstrap, "bootstrap = true\njoin = [\"http://127.0.0.1:1\"]"), "cluster.join");
    assert_eq!(rejected_key(bootstrap, "join = [\"127.0.0.1:1\"]"), "cluster.join");
    assert_eq!(rejected_key(bootstrap, "bootstrap = true\nshards = 0"), "cluster.shards");
    assert_eq!(rejected_key(bootstrap, "bootstrap = true\ninitial_groups = 13"), "cluster.initial_groups");
    assert_eq!(rejected_key(bootstrap, "bootstrap = true\nreplicas = 6"), "cluster.replicas");
    assert_eq!(rejected_key("127.0.0.1:7700", "0.0.0.0:7700"), "server.listen");
    assert_eq!(rejected_key("127.0.0.1:7750", "10.0.0.1:7750"), "server.internal_listen");
    assert_eq!(
        rejected_key("password_file = \"p\"", "password_file = \"p\"\ntls = \"verify-full\""),
        "postgres.ca_file"
    );
    assert_eq!(rejected_key("password_file = \"p\"", "password_file = \"p\"\nca_file = \"ca\""), "postgres.ca_file");
    for (section, keys) in [
        ("limits", &["body_bytes", "memory_bytes", "deadline_ms", "concurrency", "streams", "idle_ms"][..]),
        ("cache", &["ttl_seconds"]),
    ] {
        for key in keys {
            let text = format!("{VALID_CONFIG}\n[{section}]\n{key} = 0");
            assert_eq!(rejected_key(VALID_CONFIG, &text), format!("{section}.{key}"));
        }
    }
    assert_eq!(
        rejected_key(VALID_CONFIG, &format!("{VALID_CONFIG}\n[search]\nrecheck_share = 1.5")),
        "search.recheck_share"
    );
    assert_eq!(
        rejected_key(VALID_CONFIG, &format!("{VALID_CONFIG}\n[cache]\nttl_seconds = 86401")),
        "cache.ttl_seconds"
    );
    assert!(matches!(
        load(&VALID_CONFIG.replace(bootstrap, "bootstrap = true\ncolour = 1")),
        Err(ConfigError::Read(_))
    ));
}

#[test]
fn unknown_setting_is_named_in_the_error() {
    // `VALID_CONFIG` ends in the `[postgres]` section.
    for (lines, name) in
        [("queue = 0", "queue"), ("[limits]\ncolour = 1", "colour"), ("[import]\nbatch_rows = 0", "import")]
    {
        let error = load(&format!("{VALID_CONFIG}\n{lines}")).unwrap_err();
        let message = atoll_proto::error_chain(&error);
        assert!(message.contains(&format!("unknown field `{name}`, expected one of")), "{message}");
    }
}

#[test]
fn unreachable_advertise_url_is_rejected() {
    let load = |listen: &str, advertise: &str| {
        let replacement = format!("{listen}\"\ninsecure = true\n{advertise}");
        load(&VALID_CONFIG.replace("127.0.0.1:7700\"", &replacement)).map(|config| config.http_url())
    };
    let is_rejected = |loaded| matches!(loaded, Err(ConfigError::InvalidValue { key: "server.advertise", .. }));
    for listen in ["0.0.0.0:7700", "[::]:7700", "127.0.0.1:0"] {
        assert!(is_rejected(load(listen, "")), "{listen}");
        let advertised = load(listen, "advertise = \"http://here:7700\"").unwrap();
        assert_eq!(advertised, "http://here:7700");
    }
    for url in ["http://0.0.0.0:7700", "https://here:7700", "here:7700", "http://here:0", ""] {
        assert!(is_rejected(load("10.0.0.1:7700", &format!("advertise = \"{url}\""))), "{url}");
    }
}

#[test]
fn tls_requires_https_and_allows_non_loopback_addresses() {
    let peers = "[tls]\nca_file = \"ca\"\ncert_file = \"c\"\nkey_file = \"k\"";
    let clients = "[server.tls]\ncert_file = \"c\"\nkey_file = \"k\"";
    let exposed = VALID_CONFIG.replace("127.0.0.1:7700", "10.0.0.1:7700").replace("127.0.0.1:7750", "10.0.0.1:7750");
    let config = load(&format!("{exposed}\n{peers}\n{clients}")).unwrap();
    assert_eq!(
        (config.http_url().as_str(), config.internal_url().as_str()),
        ("https://10.0.0.1:7700", "https://10.0.0.1:7750")
    );
    assert_eq!(load(&toml::to_string(&config).unwrap()).unwrap(), config);
    assert!(config.requires_api_keys());
    assert!(!load(VALID_CONFIG).unwrap().requires_api_keys(), "the API listens on loopback");
    let insecure = exposed.replace("[server]", "[server]\ninsecure = true");
    assert!(!load(&format!("{insecure}\n{peers}\n{clients}")).unwrap().requires_api_keys(), "server.insecure is set");
    // Each listener needs its own TLS section.
    assert!(load(&format!("{exposed}\n{peers}")).unwrap_err().to_string().starts_with("server.listen"));
    assert!(load(&format!("{exposed}\n{clients}")).unwrap_err().to_string().starts_with("server.internal_listen"));
    let join = |url: &str| VALID_CONFIG.replace("bootstrap = true", &format!("join = [\"{url}\"]"));
    let plain = load(&format!("{}\n{peers}", join("http://a:7750"))).unwrap_err().to_string();
    assert!(plain.starts_with("cluster.join") && plain.contains("use https://"), "{plain}");
    let encrypted = load(&join("https://a:7750")).unwrap_err().to_string();
    assert!(encrypted.contains("configure [tls]"), "{encrypted}");
}

#[test]
fn missing_shared_cache_password_fails_at_startup() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "word").unwrap();
    let mut config = load(VALID_CONFIG).unwrap();
    config.cluster.secret_file = secret.path().to_owned();
    let mut read = |file: &Path| {
        config.cache.shared =
            Some(toml::from_str(&format!("url = 'redis://cache'\npassword_file = {file:?}")).unwrap());
        Credentials::load(&config).map(drop)
    };
    assert!(read(secret.path()).is_ok());
    assert!(matches!(
        read(Path::new("nowhere")),
        Err(ConfigError::SecretFile { key: "cache.shared.password_file", .. })
    ));
}

#[test]
fn invalid_embedder_is_reported_by_name_and_key() {
    let load_embedder = |name: &str, url: &str, extra: &str| {
        load(&format!("{VALID_CONFIG}\n[embedders.{name}]\nmodel = 'm'\nurl = '{url}'\n{extra}"))
    };
    let url = "http://host/v1/embeddings";
    let config = load_embedder("e5-small", url, "query_prefix = 'query: '").unwrap();
    assert_eq!(config.embedders["e5-small"].query_prefix, "query: ");
    assert_eq!(load(&toml::to_string(&config).unwrap()).unwrap(), config);
    for (name, url, extra, expected) in [
        ("'a b'", url, "", "lowercase letters"),
        ("e", "http://host:11434", "", "e.url must be the endpoint's full URL"),
        ("e", "ftp://host/v1/embeddings", "", "e.url"),
        ("e", "https://user:hunter2@host/v1/embeddings", "", "use api_key_file"),
        ("e", url, "ca_file = 'ca.pem'", "e.ca_file"),
        ("e", url, "batch_size = 0", "e.batch_size"),
        ("e", url, "concurrency = 0", "e.concurrency"),
        ("e", url, "timeout_ms = 0", "e.timeout_ms"),
    ] {
        let error = load_embedder(name, url, extra).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}
