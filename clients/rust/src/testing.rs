//! A fake coordinator for unit tests. It records requests and returns scripted responses.

use crate::client::Client;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc};

/// An HTTP server that listens on a free local port until it is dropped.
#[derive(Debug)]
pub struct FakeCoordinator {
    url: String,
    requests: Mutex<mpsc::UnboundedReceiver<String>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for FakeCoordinator {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FakeCoordinator {
    /// Starts a server that returns the same response to every request.
    pub async fn with_response(status: u16, body: &str) -> Self {
        let response = format_response(status, body);
        Self::start(Arc::new(move |_| response.clone())).await
    }

    /// Starts a server that sends a chunked response and closes the connection before the final
    /// chunk.
    pub async fn with_truncated_response(status: u16, body: &str) -> Self {
        let head = format!("HTTP/1.1 {status} X\r\ntransfer-encoding: chunked\r\n\r\n");
        let response = format!("{head}{:x}\r\n{body}\r\n", body.len());
        Self::start(Arc::new(move |_| response.clone())).await
    }

    /// Starts a server that returns these statuses and bodies in order. After the last one it
    /// closes connections without a response.
    pub async fn with_responses(responses: Vec<(u16, &str)>) -> Self {
        let responses = responses.into_iter().map(|(status, body)| format_response(status, body));
        let remaining = std::sync::Mutex::new(responses.collect::<VecDeque<_>>());
        let next = move |_: &str| remaining.lock().expect("the lock is not poisoned").pop_front();
        Self::start(Arc::new(move |request| next(request).unwrap_or_default())).await
    }

    /// Starts a server that returns the JSON listed for the request's path, or 404.
    pub async fn with_routes(routes: Vec<(&'static str, serde_json::Value)>) -> Self {
        Self::start(Arc::new(move |request: &str| {
            let path = request.split(' ').nth(1).unwrap_or("");
            match routes.iter().find(|(route, _)| *route == path) {
                Some((_, body)) => format_response(200, &body.to_string()),
                None => format_response(404, "{\"code\":\"route-not-found\",\"title\":\"Route not found\"}"),
            }
        }))
        .await
    }

    /// Returns the base URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns a client with the default configuration.
    pub fn client(&self) -> Client {
        Client::builder(self.url()).build().expect("a socket address makes a valid URL")
    }

    /// Waits for the next recorded request, and returns its head and the part of its body that was
    /// read.
    pub async fn next_request(&self) -> String {
        self.requests.lock().await.recv().await.expect("the listener sends until it is dropped")
    }

    async fn start(respond: Arc<dyn Fn(&str) -> String + Send + Sync>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("the listener is bound"));

        let (sender, requests) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve_connection(stream, Arc::clone(&respond), sender.clone()));
            }
        });

        Self { url, requests: Mutex::new(requests), task }
    }
}

fn format_response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
}

/// Serves one request. Reads the body up to `Content-Length` first, because closing a socket with
/// unread data could discard the response.
async fn serve_connection(
    mut stream: TcpStream,
    respond: Arc<dyn Fn(&str) -> String + Send + Sync>,
    requests: mpsc::UnboundedSender<String>,
) {
    let mut request = Vec::new();
    loop {
        if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
            return;
        }

        let text = String::from_utf8_lossy(&request);
        let Some(head_end) = text.find("\r\n\r\n") else {
            continue;
        };

        let length = text
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .and_then(|length| length.parse().ok())
            .unwrap_or(0);
        if request.len() >= head_end + 4 + length {
            break;
        }
    }

    let text = String::from_utf8_lossy(&request).into_owned();
    let bytes = respond(&text);

    // Errors are ignored, because the test may have finished or stopped reading.
    let _ = requests.send(text);
    let _ = stream.write_all(bytes.as_bytes()).await;
    let _ = stream.shutdown().await;
}
