//! Streams NDJSON to a coordinator while reading the progress lines of its response.
//!
//! A blocking task reads chunks into a short queue, so memory stays bounded and a slow coordinator
//! applies backpressure. The request is full duplex: progress arrives while the body is still being
//! sent.

use super::reader::{ImportInputError, ImportReader};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Client, Method, RequestBuilder, StreamingResponse, path};
use atoll_proto::CollectionName;
use atoll_proto::api::entry::ImportProgress;
use bytes::{Bytes, BytesMut};
use futures::stream;
use std::io;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

const MAX_QUEUED_CHUNKS: usize = 4;
/// Size limit of a response line. Large enough for the final one, which lists up to 20 failures.
const MAX_PROGRESS_LINE_BYTES: usize = 1024 * 1024;

/// Advice for an upload that was interrupted.
const RETRY_HINT: &str = "it is safe to send the entire file again";

/// A read error that aborted the upload.
struct InputFailure {
    error: ImportInputError,
    /// Whether any chunk was queued before the error, so that entries may have been written.
    has_sent: bool,
}

/// Imports all entries of `reader`, calls `on_progress` for each progress line, and returns the
/// final one.
///
/// # Errors
///
/// Fails if the input cannot be read, the request fails or the response is truncated. Rejected
/// entries and an import that the coordinator aborts are reported in the returned value instead.
pub(crate) async fn upload(
    client: &Client,
    collection: &CollectionName,
    reader: ImportReader,
    on_progress: impl FnMut(&ImportProgress),
) -> Result<ImportProgress, CommandError> {
    let request_path = path::collection(collection, "/import");
    let (last, _) = upload_to(client, &request_path, None, 0, reader, ImportReader::next_chunk, on_progress).await?;
    Ok(last)
}

/// Returns the next chunk of lines from an input, or `None` at its end.
type NextChunk<I> = fn(&mut I) -> Result<Option<Bytes>, ImportInputError>;

/// Like [`upload`], but for any input and any endpoint that responds with import progress lines.
/// Also returns the input if `next_chunk` reached its end. The final line's session token includes
/// the writes of `session`. An error's count includes the `written_before` entries of earlier
/// requests.
pub(crate) async fn upload_to<I: Send + 'static>(
    client: &Client,
    request_path: &str,
    session: Option<&str>,
    written_before: u64,
    input: I,
    next_chunk: NextChunk<I>,
    mut on_progress: impl FnMut(&ImportProgress),
) -> Result<(ImportProgress, Option<I>), CommandError> {
    let (sender, mut chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let failure = Arc::new(OnceLock::new());
    let reader_task = tokio::task::spawn_blocking({
        let failure = Arc::clone(&failure);
        move || read_chunks(input, next_chunk, &sender, &failure)
    });

    let body = stream::poll_fn(move |context| chunks.poll_recv(context));
    let request = client.request(Method::POST, request_path).header("content-type", "application/x-ndjson");
    let request = with_session(request, session).streaming_body(body);

    let mut written = 0;
    let mut waiting_seconds = None;
    let track_progress = |line: &ImportProgress| {
        // A wait counts down, so a higher number is a new wait.
        if let Some(seconds) = line.waiting_seconds.filter(|_| line.waiting_seconds > waiting_seconds) {
            print_stderr(format_args!("waiting {seconds} s for the embedder, which is rate-limited or unavailable"));
        }

        waiting_seconds = line.waiting_seconds;
        written = line.written;
        on_progress(line);
    };
    let outcome = match request.stream().await {
        Ok(response) => read_progress(client, response, track_progress).await,
        Err(error) => Err(error.into()),
    };

    // A read error aborts the request, so report it instead of the resulting request error.
    if let Some(InputFailure { error, has_sent }) = failure.get() {
        let written = written_before + written;
        return Err(explain_input_error(error, (*has_sent || written > 0).then_some(written)));
    }
    let last = outcome?;

    // The response is complete, so the coordinator either consumed all input or aborted the import.
    // After an abort the reader may still be blocked on its input, so do not wait for it.
    let reader_done = reader_task.is_finished() || last.problem.is_none();
    let input = if reader_done { reader_task.await.ok().flatten() } else { None };
    Ok((last, input))
}

/// Adds the number of confirmed entries and the next step to an error. `written` is `None` if
/// nothing was sent.
pub(super) fn explain_input_error(error: &ImportInputError, written: Option<u64>) -> CommandError {
    let cause = CommandError::from_chain(error);
    let hint = match error {
        ImportInputError::Open { .. } | ImportInputError::CountMismatch { .. } if written.is_none() => return cause,
        ImportInputError::Read { .. }
        | ImportInputError::ReadRow { .. }
        | ImportInputError::Open { .. }
        | ImportInputError::InFile { .. } => RETRY_HINT,
        ImportInputError::CountMismatch { .. } => {
            "they may have the wrong vectors, so import them again from matching files"
        }
    };

    CommandError::Failed(match written {
        None => format!("{cause}; no entries were written; {hint}"),
        Some(0) => format!("{cause}; earlier entries may have been written; {hint}"),
        Some(written) => format!("{cause}; at least {written} entries were written; {hint}"),
    })
}

/// Attaches a session token, if there is one.
pub(super) fn with_session(request: RequestBuilder, session: Option<&str>) -> RequestBuilder {
    match session {
        Some(token) => request.header("x-session-token", token),
        None => request,
    }
}

/// Sends the chunks of `input` to the queue, and returns `input` if it reached the end. Blocks, so
/// it must run on its own thread.
fn read_chunks<I>(
    mut input: I,
    next_chunk: NextChunk<I>,
    sender: &mpsc::Sender<io::Result<Bytes>>,
    failure: &OnceLock<InputFailure>,
) -> Option<I> {
    let mut has_sent = false;
    loop {
        match next_chunk(&mut input) {
            Ok(Some(chunk)) => {
                if sender.blocking_send(Ok(chunk)).is_err() {
                    // The request has ended, and its response carries the reason.
                    return None;
                }
                has_sent = true;
            }
            Ok(None) => return Some(input),
            Err(error) => {
                // Record the error first, so that it is visible by the time the request fails.
                failure.get_or_init(|| InputFailure { error, has_sent });
                // A body error aborts the request, so the coordinator cannot mistake the truncated
                // body for a complete one.
                let _ = sender.blocking_send(Err(io::Error::other("the input ended early")));
                return None;
            }
        }
    }
}

/// Reads progress lines until the response ends, and returns the final one. Fails if that line is
/// not marked `done`.
async fn read_progress(
    client: &Client,
    mut response: StreamingResponse,
    mut on_progress: impl FnMut(&ImportProgress),
) -> Result<ImportProgress, CommandError> {
    let mut buffer = BytesMut::new();
    let mut last: Option<ImportProgress> = None;

    while let Some(chunk) = response.chunk().await.transpose() {
        let Ok(data) = chunk else {
            buffer.clear();
            break;
        };
        buffer.extend_from_slice(&data);

        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line = buffer.split_to(end + 1);
            if !line.iter().all(u8::is_ascii_whitespace) {
                let parsed = parse_progress(client, &line)?;
                on_progress(&parsed);
                last = Some(parsed);
            }
        }

        if buffer.len() > MAX_PROGRESS_LINE_BYTES {
            return Err(CommandError::invalid_stream(client, "a progress line is too long"));
        }
    }

    if !buffer.iter().all(u8::is_ascii_whitespace) {
        last = Some(parse_progress(client, &buffer)?);
    }

    match last {
        Some(last) if last.done => Ok(last),
        Some(_) | None => {
            let url = client.url();
            let written = last.map_or(0, |last| last.written);
            let message = format!(
                "the response from {url} was truncated after at least {written} entries were written; {RETRY_HINT}"
            );
            Err(CommandError::Failed(message))
        }
    }
}

fn parse_progress(client: &Client, line: &[u8]) -> Result<ImportProgress, CommandError> {
    serde_json::from_slice(line).map_err(|source| CommandError::invalid_line(client, source))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Cursor;
    use std::time::Duration;
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio::net::tcp::OwnedReadHalf;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    /// Reads one chunk of a chunked HTTP body and returns its line count, or `None` at the end of
    /// the body.
    async fn count_chunk_lines(reader: &mut BufReader<OwnedReadHalf>) -> Option<usize> {
        let mut size = String::new();
        reader.read_line(&mut size).await.unwrap();
        let size = usize::from_str_radix(size.trim(), 16).unwrap();
        let mut chunk = vec![0; size + 2];
        reader.read_exact(&mut chunk).await.unwrap();
        (size > 0).then(|| chunk.iter().filter(|byte| **byte == b'\n').count() - 1)
    }

    /// Responds to each request chunk with a progress line before it reads the next one, then sends
    /// `last` if given. Returns the number of lines received.
    async fn fake_coordinator(listener: TcpListener, last: Option<&'static str>) -> u64 {
        let (stream, _) = listener.accept().await.unwrap();
        let (read, mut write) = stream.into_split();
        let mut reader = BufReader::new(read);
        let mut line = String::new();
        while reader.read_line(&mut line).await.unwrap() > 2 {
            line.clear();
        }
        write.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await.unwrap();
        let mut written = 0;
        while let Some(lines) = count_chunk_lines(&mut reader).await {
            written += lines as u64;
            let text = format!("{{\"done\":false,\"written\":{written},\"failed\":0}}\n");
            write.write_all(format!("{:x}\r\n{text}\r\n", text.len()).as_bytes()).await.unwrap();
        }
        if let Some(text) = last {
            write.write_all(format!("{:x}\r\n{text}\r\n", text.len()).as_bytes()).await.unwrap();
        }
        write.write_all(b"0\r\n\r\n").await.unwrap();
        written
    }

    /// An input that blocks until the test sends its next piece.
    struct ChannelInput {
        pieces: std::sync::mpsc::Receiver<Vec<u8>>,
        piece: Cursor<Vec<u8>>,
    }

    impl io::Read for ChannelInput {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let read = io::Read::read(&mut self.piece, buffer)?;
            if read > 0 {
                return Ok(read);
            }
            match self.pieces.recv() {
                Ok(piece) => {
                    self.piece = Cursor::new(piece);
                    io::Read::read(&mut self.piece, buffer)
                }
                Err(_) => Ok(0),
            }
        }
    }

    async fn bind_listener() -> (TcpListener, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        (listener, Client::builder(url).build().unwrap())
    }

    fn large_piece() -> Vec<u8> {
        format!("{{\"value\":\"{}\"}}\n", "x".repeat(999_000)).into_bytes()
    }

    #[tokio::test]
    async fn progress_is_read_while_the_body_is_being_sent() {
        let (listener, client) = bind_listener().await;
        let server = tokio::spawn(fake_coordinator(listener, Some("{\"done\":true,\"written\":3,\"failed\":0}\n")));
        let (piece_sender, pieces) = std::sync::mpsc::channel();
        piece_sender.send(large_piece()).unwrap();
        let mut piece_sender = Some(piece_sender);
        let reader = ImportReader::new(ChannelInput { pieces, piece: Cursor::new(Vec::new()) }).unwrap();
        let mut reported = Vec::new();
        // Each piece of input is released only after the progress line for the previous one. If the
        // response were read only after the body was sent, this would deadlock.
        let collection = CollectionName::parse("c").unwrap();
        let done = upload(&client, &collection, reader, |line| {
            reported.push(line.written);
            match line.written {
                1 | 2 => piece_sender.as_ref().unwrap().send(large_piece()).unwrap(),
                _ => piece_sender = None,
            }
        });
        let done = tokio::time::timeout(TEST_TIMEOUT, done).await.expect("the upload should not time out").unwrap();
        assert_eq!((done.written, done.done), (3, true));
        assert_eq!(server.await.unwrap(), 3);
        assert_eq!(reported, [1, 2, 3, 3]);
    }

    #[tokio::test]
    async fn response_without_final_line_is_an_error() {
        let (listener, client) = bind_listener().await;
        let server = tokio::spawn(fake_coordinator(listener, None));
        let reader = ImportReader::new(Cursor::new("{}\n{}\n")).unwrap();
        let error = upload(&client, &CollectionName::parse("c").unwrap(), reader, |_| {}).await.unwrap_err();
        assert!(error.to_string().contains("truncated after at least 2 entries"), "{error}");
        server.await.unwrap();
    }

    #[tokio::test]
    async fn read_error_reports_entries_already_written() {
        struct FailingInput(Cursor<Vec<u8>>, std::sync::mpsc::Receiver<()>);
        impl io::Read for FailingInput {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                let read = io::Read::read(&mut self.0, buffer)?;
                // Fail once the first piece has been acknowledged.
                if read == 0 && self.1.recv().is_ok() { Err(io::Error::other("bad sector")) } else { Ok(read) }
            }
        }
        let (listener, client) = bind_listener().await;
        let server = tokio::spawn(fake_coordinator(listener, None));
        let (progress_sender, progress_receiver) = std::sync::mpsc::channel();
        let reader = ImportReader::new(FailingInput(Cursor::new(large_piece()), progress_receiver)).unwrap();
        let collection = CollectionName::parse("c").unwrap();
        let error =
            upload(&client, &collection, reader, |_| progress_sender.send(()).unwrap()).await.unwrap_err().to_string();
        assert!(error.contains("bad sector; at least 1 entries were written"), "{error}");
        server.abort();
    }

    #[tokio::test]
    async fn read_error_takes_precedence_over_request_error() {
        let (listener, client) = bind_listener().await;
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut sink = Vec::new();
            // The client aborts the request, so the terminating chunk never arrives.
            let _ = stream.read_to_end(&mut sink).await;
            sink
        });
        let mut gzipped = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        io::Write::write_all(&mut gzipped, &large_piece()).unwrap();
        let mut gzipped = gzipped.finish().unwrap();
        gzipped.pop();
        let reader = ImportReader::new(Cursor::new(gzipped)).unwrap();
        let collection = CollectionName::parse("c").unwrap();
        let sent = upload(&client, &collection, reader, |_| {});
        let error =
            tokio::time::timeout(TEST_TIMEOUT, sent).await.expect("the upload should not time out").unwrap_err();
        let expected = ["line 2: failed to read the input", "may have been written"];
        assert!(expected.iter().all(|part| error.to_string().contains(part)), "{error}");
        assert!(!server.await.unwrap().ends_with(b"0\r\n\r\n"));
    }
}
