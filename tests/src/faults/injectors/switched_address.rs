//! An address whose owner can change, like a host name whose IP address is reused.

use std::net::SocketAddr;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A TCP proxy. Each connection stays with the target that was current when it was opened.
#[derive(Debug)]
pub struct SwitchedAddress {
    target: watch::Sender<Option<SocketAddr>>,
    accept_task: JoinHandle<()>,
}

impl SwitchedAddress {
    pub async fn start(listen: SocketAddr, target: SocketAddr) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap_or_else(|error| panic!("{listen}: {error}"));
        let (target, current) = watch::channel(Some(target));
        let accept_task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, *current.borrow()));
            }
        });
        Self { target, accept_task }
    }

    /// Sends new connections to `target`. With `None`, they never get a response.
    pub fn switch_to(&self, target: Option<SocketAddr>) {
        self.target.send_replace(target);
    }
}

impl Drop for SwitchedAddress {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn forward(mut client: TcpStream, target: Option<SocketAddr>) -> std::io::Result<()> {
    let Some(target) = target else {
        return tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop);
    };
    let mut server = TcpStream::connect(target).await?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}
