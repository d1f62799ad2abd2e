//! Tests for loading and validating the agent's configuration.
#![allow(clippy::unwrap_used)]
use super::*;

const MINIMAL_CONFIG: &str = r#"
name = "w1"
mode = "managed"
listen = "127.0.0.1:7801"
coordinators = ["http://127.0.0.1:7750"]
cluster_secret_file = "/x/cluster.secret"
postgres_password_file = "/x/postgres.password"
[postgres]
data_dir = "/x/w1"
port = 7900
"#;

fn load(text: &str) -> Result<AgentConfig, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.toml");
    std::fs::write(&path, text).unwrap();
    AgentConfig::load(&path, &ConfigOverrides::default())
}

#[test]
fn minimal_config_gets_defaults() {
    let config = load(MINIMAL_CONFIG).unwrap();
    assert_eq!(config.capacity, 100);
    assert_eq!(config.agent_url(), "http://127.0.0.1:7801");
    assert_eq!(config.postgres.database, "atoll");
    assert!(config.postgres.fsync);
    assert_eq!(config.stats.interval_seconds, 10);
    let printed = toml::to_string(&config).unwrap();
    assert_eq!(load(&printed).unwrap().name, config.name);
}

#[test]
fn unknown_keys_are_errors() {
    assert!(load(&format!("{MINIMAL_CONFIG}colour = 1\n")).is_err());
    assert!(load(&format!("colour = 1\n{MINIMAL_CONFIG}")).is_err());
    assert!(load(&format!("stop_on_stdin_eof = true\n{MINIMAL_CONFIG}")).is_err(), "it is only a flag");
}

#[test]
fn remote_address_without_tls_requires_insecure() {
    let external = MINIMAL_CONFIG.replace("managed", "external").replace("data_dir = \"/x/w1\"", "user = \"app\"");
    for remote in [
        MINIMAL_CONFIG.replace("127.0.0.1:7801", "10.0.0.1:7801"),
        MINIMAL_CONFIG.replace("http://127.0.0.1:7750", "http://10.0.0.1:7750"),
        format!("{MINIMAL_CONFIG}host = \"10.0.0.1\"\n"),
        format!("{external}host = \"db.example.com\"\n"),
        format!("{external}advertise_host = \"10.0.0.5\"\n"),
    ] {
        assert!(load(&remote).unwrap_err().to_string().contains("insecure = true"), "{remote}");
        load(&format!("insecure = true\n{remote}")).unwrap();
    }
    for local in ["localhost", "127.0.0.2", "::1", "/run/postgresql"] {
        load(&format!("{external}host = \"{local}\"\n")).unwrap();
    }
    load(&MINIMAL_CONFIG.replace("http://127.0.0.1:7750", "http://[::1]:7750")).unwrap();
}

#[test]
fn wildcard_address_requires_advertised_address() {
    let remote = format!("insecure = true\n{}", MINIMAL_CONFIG.replace("127.0.0.1:7801", "0.0.0.0:7801"));
    assert!(load(&remote).unwrap_err().to_string().starts_with("advertise"));
    load(&format!("advertise = \"http://10.0.0.1:7801\"\n{remote}")).unwrap();
    assert!(load(&format!("insecure = true\n{MINIMAL_CONFIG}host = \"::\"\n")).is_err());
}

#[test]
fn each_mode_needs_its_own_settings() {
    assert!(load(&MINIMAL_CONFIG.replace("data_dir = \"/x/w1\"", "")).is_err());
    let external = MINIMAL_CONFIG.replace("managed", "external");
    assert!(load(&external).is_err());
    let external = external.replace("data_dir = \"/x/w1\"", "user = \"app\"");
    let config = load(&external).unwrap();
    assert!(config.identity_file.unwrap().ends_with("agent.identity"));
}

#[test]
fn endpoints_replace_host_and_port() {
    let external = MINIMAL_CONFIG.replace("managed", "external").replace("data_dir = \"/x/w1\"", "user = \"app\"");
    let with_endpoints = |setting: &str| external.replace("port = 7900", setting);
    let local = with_endpoints("endpoints = [\"127.0.0.1:7900\", \"[::1]:7901\"]");
    let config = load(&local).unwrap();
    assert_eq!(config.postgres.server_endpoints().len(), 2);
    assert_eq!(load(&toml::to_string(&config).unwrap()).unwrap().postgres.endpoints, config.postgres.endpoints);
    let remote = with_endpoints("endpoints = [\"127.0.0.1:7900\", \"db2.example.com:5432\"]");
    load(&format!("insecure = true\n{remote}")).unwrap();
    load(&format!("{remote}tls = \"verify-full\"\nca_file = \"/x/ca\"\n")).unwrap();
    for (text, expected) in [
        (remote, "postgres.endpoints: must be a loopback address"),
        (format!("{local}host = \"localhost\"\n"), "postgres.host: conflicts with postgres.endpoints"),
        (format!("{local}port = 7900\n"), "postgres.port: conflicts with postgres.endpoints"),
        (format!("{local}advertise_host = \"a\"\n"), "postgres.advertise_host: conflicts with postgres.endpoints"),
        (with_endpoints("endpoints = [\"localhost:1\", \"localhost:1\"]"), "localhost:1 is listed twice"),
        (with_endpoints("endpoints = []"), "postgres.port: must be a fixed port"),
        (MINIMAL_CONFIG.replace("port = 7900", "endpoints = [\"localhost:1\"]"), "is only for external servers"),
    ] {
        let message = load(&text).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
    assert!(load(&with_endpoints("endpoints = [\"localhost\"]")).is_err());
}

#[test]
fn relative_paths_resolve_against_working_directory() {
    let working_dir = std::env::current_dir().unwrap();
    let directory = tempfile::tempdir_in(&working_dir).unwrap();
    let path = directory.path().join("agent.toml");
    let external = MINIMAL_CONFIG.replace("managed", "external").replace("data_dir = \"/x/w1\"", "user = \"app\"");
    std::fs::write(&path, external.replace("/x/cluster.secret", "cluster.secret")).unwrap();
    let config = AgentConfig::load(path.strip_prefix(&working_dir).unwrap(), &ConfigOverrides::default()).unwrap();
    assert_eq!(config.identity_file.unwrap(), directory.path().join("agent.identity"));
    assert_eq!(config.cluster_secret_file, working_dir.join("cluster.secret"));
}

#[test]
fn flags_override_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.toml");
    std::fs::write(&path, MINIMAL_CONFIG).unwrap();
    let overrides = ConfigOverrides { bin: Some("/opt/pg/bin".into()) };
    let config = AgentConfig::load(&path, &overrides).unwrap();
    assert_eq!(config.postgres.bin.as_deref(), Some(Path::new("/opt/pg/bin")));
}

#[test]
fn tls_requires_https_and_allows_remote_addresses() {
    let tls = "[tls]\nca_file = \"/x/ca\"\ncert_file = \"/x/c\"\nkey_file = \"/x/k\"\n";
    let remote =
        MINIMAL_CONFIG.replace("127.0.0.1:7801", "10.0.0.1:7801").replace("http://127.0.0.1", "https://10.0.0.2");
    let config = load(&format!("{remote}{tls}")).unwrap();
    assert_eq!((config.agent_url().as_str(), config.agent_host().as_str()), ("https://10.0.0.1:7801", "10.0.0.1"));
    let http_error = load(&format!("{MINIMAL_CONFIG}{tls}")).unwrap_err().to_string();
    assert!(http_error.starts_with("coordinators") && http_error.contains("use https://"), "{http_error}");
    let https_error = load(&MINIMAL_CONFIG.replace("http://", "https://")).unwrap_err().to_string();
    assert!(https_error.contains("set up [tls]"), "{https_error}");
    let advertised = format!("advertise = \"http://a:1\"\n{remote}{tls}");
    assert!(load(&advertised).unwrap_err().to_string().starts_with("advertise"));
}

#[test]
fn postgres_tls_requires_its_files_and_allows_remote_hosts() {
    let ca_settings = "tls = \"verify-full\"\nca_file = \"/x/ca\"\n";
    let server_files = "cert_file = \"/x/c\"\nkey_file = \"/x/k\"\n";
    let external = MINIMAL_CONFIG.replace("managed", "external").replace("data_dir = \"/x/w1\"", "user = \"app\"");
    load(&format!("{MINIMAL_CONFIG}host = \"10.0.0.1\"\n{ca_settings}{server_files}")).unwrap();
    load(&format!("{external}host = \"db.example.com\"\n{ca_settings}")).unwrap();
    for (text, key) in [
        (format!("{MINIMAL_CONFIG}{ca_settings}"), "postgres.cert_file"),
        (format!("{MINIMAL_CONFIG}{server_files}"), "postgres.cert_file"),
        (format!("{MINIMAL_CONFIG}tls = \"verify-full\"\n{server_files}"), "postgres.ca_file"),
        (format!("{external}{ca_settings}{server_files}"), "postgres.cert_file"),
        (format!("{external}host = \"/run/postgresql\"\n{ca_settings}"), "postgres.host"),
    ] {
        let message = load(&text).unwrap_err().to_string();
        assert!(message.starts_with(key), "{message}");
    }
}
