//! Creates network namespaces, and runs code in them.

use crate::cluster::external_postgres::default_bin_dir;
use crate::support::programs;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::{File, read_link};
use std::io::Read;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const THREAD_NAMESPACE: &str = "/proc/thread-self/ns/net";
const THREAD_STACK_BYTES: usize = 8 << 20;
/// A connection derives its segment size from the loopback interface, and then crosses a link.
const PREPARE_LOOPBACK: &str = "ip link set lo up mtu 1500; echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet";

/// An anonymous network namespace. A child process holds it, and exits with this process, so even a
/// killed test leaves nothing behind.
#[derive(Debug)]
pub(super) struct Namespace {
    holder: Child,
}

impl Namespace {
    /// Fails if this machine lacks the privileges or the programs.
    pub(super) fn create() -> Result<Self, String> {
        for program in ["unshare", "nsenter", "ip", "nft"] {
            programs::find(program).ok_or_else(|| format!("network faults need `{program}`"))?;
        }

        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-ec", &format!("{PREPARE_LOOPBACK}; echo; exec cat")]);
        let holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut namespace = Self { holder: holder.map_err(|error| format!("failed to run unshare: {error}"))? };

        let output = namespace.holder.stdout.as_mut().expect("the output is piped");
        output.read_exact(&mut [0]).map_err(|_| "network faults need root, to create network namespaces")?;
        Ok(namespace)
    }

    pub(super) fn pid(&self) -> u32 {
        self.holder.id()
    }

    pub(super) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/net", self.pid()))
    }

    /// Runs a shell script in the namespace. Panics if it fails.
    pub(super) fn run(&self, script: &str) {
        run_script(Command::new("nsenter").arg(format!("--net={}", self.path().display())).arg("sh"), script);
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Runs `work` in a new network namespace, which all its tasks and child processes inherit.
///
/// # Errors
///
/// Fails without running `work` if this machine cannot create network namespaces.
pub fn run_isolated<T: Send>(work: impl AsyncFnOnce() -> T + Send) -> Result<T, String> {
    let namespace = Namespace::create()?;
    let file = File::open(namespace.path()).map_err(|error| format!("failed to open the namespace: {error}"))?;

    // PostgreSQL cannot be downloaded from within the namespace.
    default_bin_dir();

    let run = move || {
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may enter it");
        block_on(work())
    };
    let joined = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(THREAD_STACK_BYTES).spawn_scoped(scope, run);
        thread.expect("failed to start a thread").join()
    });

    Ok(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Runs `work` on a new runtime, whose threads share the caller's network namespace.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("failed to start a runtime").block_on(work)
}

/// Returns true within [`run_isolated`].
pub(crate) fn is_isolated() -> bool {
    matches!((read_link(THREAD_NAMESPACE), read_link("/proc/self/ns/net")), (Ok(thread), Ok(main)) if thread != main)
}

/// Runs a shell script in the namespace of [`run_isolated`]. Panics if it fails.
pub(super) fn run_in_current(script: &str) {
    assert!(is_isolated(), "the machine's own network must not change: call run_isolated");
    run_script(&mut Command::new("sh"), script);
}

fn run_script(shell: &mut Command, script: &str) {
    let output = shell.args(["-ec", script]).output().expect("failed to run a shell");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}
