//! A real S3 server, SeaweedFS, for tests that archive to a bucket.

use super::ClusterOptions;
use crate::api::client::TestClient;
use crate::support::ports::PortRange;
use crate::support::{poll, temp};
use http::Method;
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

const START_TIMEOUT: Duration = Duration::from_secs(120);
const BUCKET: &str = "atoll";
const ACCESS_KEY: &str = "test-key";
const SECRET_KEY: &str = "test-secret";
/// Each service's offset in the port range. The next port is its gRPC port.
const SERVICES: [(&str, u16); 4] = [("s3", 0), ("filer", FILER_PORT_OFFSET), ("master", 50), ("volume", 52)];
const FILER_PORT_OFFSET: u16 = 2;

/// A SeaweedFS process with one bucket. Dropping it kills the process.
#[derive(Debug)]
pub struct S3Server {
    ports: PortRange,
    directory: PathBuf,
    process: Child,
}

impl S3Server {
    /// Starts `weed`, and waits until the bucket exists.
    pub async fn start(weed: &Path) -> Self {
        let (ports, directory) = (PortRange::reserve(), temp::create_directory("seaweedfs"));
        let credentials = json!([{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]);
        let identity =
            json!({"name": "atoll", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]});
        let identities = json!({"identities": [identity]}).to_string();
        for (name, text) in [("s3.json", identities.as_str()), ("key", ACCESS_KEY), ("secret", SECRET_KEY)] {
            let path = directory.join(name);
            let written =
                fs::write(&path, text).and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o600)));
            written.expect("failed to write the credentials");
        }
        let mut command = Command::new(weed);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.volumeSizeLimitMB=64"]);
        command.args(["-volume.max=100", "-volume.minFreeSpace=0", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        for (service, offset) in SERVICES {
            let port = ports.first() + offset;
            command.arg(format!("-{service}.port={port}")).arg(format!("-{service}.port.grpc={}", port + 1));
        }
        let log = File::create(directory.join("log")).expect("failed to create the log file");
        command.current_dir(&directory).stdout(log.try_clone().expect("the log file is open")).stderr(log);
        let server = Self { ports, directory, process: command.spawn().expect("failed to spawn weed") };
        // A bucket is a directory of the filer, whose API needs no signature.
        server.wait_for_success(FILER_PORT_OFFSET, Method::PUT, &format!("/buckets/{BUCKET}/marker"), "x").await;
        server.wait_for_success(0, Method::GET, "/healthz", "").await;
        server
    }

    /// Makes a cluster's agents archive to the bucket.
    pub fn configure(&self, options: ClusterOptions) -> ClusterOptions {
        let file = |name: &str| self.directory.join(name).display().to_string();
        options
            .env("ATOLL_AGENT__ARCHIVE__PATH", "/archive")
            .env("ATOLL_AGENT__ARCHIVE__S3__BUCKET", BUCKET)
            .env("ATOLL_AGENT__ARCHIVE__S3__ENDPOINT", self.url(0))
            .env("ATOLL_AGENT__ARCHIVE__S3__REGION", "us-east-1")
            .env("ATOLL_AGENT__ARCHIVE__S3__URI_STYLE", "path")
            .env("ATOLL_AGENT__ARCHIVE__S3__KEY_FILE", file("key"))
            .env("ATOLL_AGENT__ARCHIVE__S3__SECRET_FILE", file("secret"))
    }

    fn url(&self, port_offset: u16) -> String {
        format!("http://127.0.0.1:{}", self.ports.first() + port_offset)
    }

    async fn wait_for_success(&self, port_offset: u16, method: Method, path: &str, body: &'static str) {
        let client = TestClient::new(&self.url(port_offset));
        poll::until(&format!("SeaweedFS in {}", self.directory.display()), START_TIMEOUT, async || {
            let response = client.request(method.clone(), path).body("text/plain", body).try_send().await?;
            if response.status < 300 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        drop(self.process.kill().and_then(|()| self.process.wait()));
        if !std::thread::panicking() {
            drop(fs::remove_dir_all(&self.directory));
        }
    }
}
