//! Combines all that a connection writes in one poll into one system call, like `TCP_CORK`.
//!
//! h2 flushes after each data frame of more than 256 bytes. So a response and its trailers would
//! take two writes, two TLS records and two wake-ups of the client, and responses that are ready
//! together would share none of them. Nothing is delayed: the buffer is flushed before the
//! connection's task yields.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BytesMut};
use everlog_common::net::Stream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of the buffer: that of a TLS record. A larger write is passed on as it is.
const BUFFER_BYTES_MAX: usize = 16 << 10;

/// Runs the connection that `serve` creates on a corked stream.
pub(super) async fn run<S: Stream, F: Future>(
    stream: S,
    serve: impl FnOnce(Corked<S>) -> F,
) -> F::Output {
    let buffered = Buffered { stream, buffer: BytesMut::new(), needs_flush: false };
    let corked = Corked(Arc::new(Mutex::new(buffered)));
    let mut connection = pin!(serve(Corked(corked.0.clone())));

    poll_fn(|context| {
        let polled = connection.as_mut().poll(context);
        // If the stream is blocked, it wakes this task. If it has failed, the connection's next
        // read or write fails too.
        let _ = corked.0.lock().poll_flush(context);
        polled
    })
    .await
}

/// A stream that leaves its flushes to [`run`]. Only one task uses it, so its lock is never
/// contended.
pub(super) struct Corked<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    /// It has no memory while it is empty, because most connections are idle.
    buffer: BytesMut,
    needs_flush: bool,
}

impl<S: Stream> Buffered<S> {
    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        self.needs_flush = true;
        if self.buffer.len() + bytes > BUFFER_BYTES_MAX {
            ready!(self.poll_drain(context))?;
            return Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        }

        self.buffer.reserve(bytes);
        for slice in slices {
            self.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }

        self.buffer = BytesMut::new();
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.needs_flush {
            ready!(self.poll_drain(context))?;
            ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: Stream> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        ready!(buffered.poll_flush(context))?;
        Pin::new(&mut buffered.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn the_writes_of_one_poll_leave_together_when_it_ends() {
        let (stream, mut client) = duplex(1024);
        let reader = &mut client;
        let connection = run(stream, async |mut corked| {
            for frame in ["headers", "data", "trailers"] {
                corked.write_all(frame.as_bytes()).await.unwrap();
                corked.flush().await.unwrap();
            }
            assert!(reader.read_u8().now_or_never().is_none());
            std::future::pending::<()>().await;
        });
        assert!(connection.now_or_never().is_none());

        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "headersdatatrailers");
    }

    #[tokio::test]
    async fn a_slow_client_gets_small_and_large_writes_in_order() {
        let sizes = [10, BUFFER_BYTES_MAX, 5, 3 * BUFFER_BYTES_MAX, 700];
        let frames: Vec<_> = sizes.iter().zip(0_u8..).map(|(size, it)| vec![it; *size]).collect();
        let sent = frames.concat();

        let (stream, mut client) = duplex(100);
        let connection = tokio::spawn(run(stream, async move |mut corked| {
            for frame in frames {
                corked.write_all(&frame).await.unwrap();
            }
            // The client replies only when it has everything.
            corked.read_u8().await.unwrap()
        }));

        let mut received = vec![0; sent.len()];
        client.read_exact(&mut received).await.unwrap();
        client.write_u8(7).await.unwrap();
        assert_eq!((connection.await.unwrap(), received), (7, sent));
    }
}
