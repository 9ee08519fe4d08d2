//! The tasks of one framed connection: a reader that fills the inbox, a writer that empties the lanes, and a guard that
//! rejects extra streams and receives datagrams.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use iroh::endpoint::{ReadError, RecvStream, SendStream};
use tokio::time::Instant;

use crate::net::connection::{FLUSH_TIMEOUT, Link};
use crate::net::core::Core;
use crate::net::train;
use crate::net::turns;
use crate::runtime::inbox::{FRAME_COST, Item};
use crate::wire::close::{self, Close, CloseInfo};
use crate::wire::frame::Decoder;
use crate::wire::pace::WriteThrottle;
use crate::wire::window::Permit;
use crate::wire::{bundle, upload};

/// The most chunks, each one packet's payload, that one read takes: about 150 KiB, a tenth of the stream's window.
const MAX_CHUNKS_PER_READ: usize = 128;

/// The bytes of unpacked frames after which the reader waits for the inbox.
const MAX_UNPACKED_BYTES: usize = 256 * 1024;

/// How many times `FLUSH_TIMEOUT` to wait for the peer's close code after it has finished its stream. This
/// implementation finishes the stream first, so that nothing is lost, and closes when that is acknowledged, or after
/// one such period. The others allow for a slow line or a busy peer.
const CLOSE_GRACE_PERIODS: u32 = 3;

/// The minimum average rate of a frame in bytes per second, after an initial `frame_timeout`. It limits how long a
/// trickling peer can hold a buffer.
const MIN_FRAME_RATE: u64 = 1_000;

/// Runs a connection until it ends, and then puts `CLOSED` into the inbox.
pub async fn run(
    core: Arc<Core>,
    link: Arc<Link>,
    send: SendStream,
    recv: RecvStream,
    decoder: Decoder,
) {
    let writer = tokio::spawn(write(core.clone(), link.clone(), send));
    let ended = tokio::select! {
        ended = read(&core, &link, recv, decoder) => ended,
        close = guard(&core, &link) => refuse(&link, close),
    };
    link.set_gone();
    writer.abort();
    core.unregister(&link);
    core.inbox.push(Item::Closed {
        conn: link.id,
        ended,
    });
}

/// Closes the connection because the peer violated the protocol.
fn refuse(link: &Link, close: Close) -> CloseInfo {
    let ended = CloseInfo::local(&close);
    link.abort(close);
    ended
}

/// Feeds the available stream data to the decoder. Returns the number of bytes, or `None` at the end of the stream. The
/// chunk array lives on the stack for one poll, so that it does not enlarge the task of every idle connection.
pub async fn read_into(
    recv: &mut RecvStream,
    decoder: &mut Decoder,
) -> Result<Option<usize>, ReadError> {
    std::future::poll_fn(|context| {
        let mut pieces = [const { Bytes::new() }; MAX_CHUNKS_PER_READ];
        let read = pin!(recv.read_many_chunks(&mut pieces)).poll(context);
        read.map_ok(|count| {
            count.map(|count| {
                let pieces = &pieces[..count];
                pieces.iter().for_each(|piece| decoder.feed(piece));
                pieces.iter().map(Bytes::len).sum()
            })
        })
    })
    .await
}

async fn read(
    core: &Core,
    link: &Arc<Link>,
    mut recv: RecvStream,
    mut decoder: Decoder,
) -> CloseInfo {
    // When the incomplete frame began. Time during which this side paused reading is not counted against the peer.
    let mut began = None;
    loop {
        let mut frames = Vec::new();
        let taken = take_frames(link, &mut decoder, &mut frames);
        if !frames.is_empty() {
            began = None;
            deliver(core, link, frames);
        }
        match taken {
            Err(close) => {
                core.counters.bad_frames.inc();
                return refuse(link, close);
            }
            Ok(Taken::Some) => {
                if link.inbox.is_full() {
                    link.inbox.wait_for_capacity().await;
                }
                tokio::task::yield_now().await;
                continue;
            }
            Ok(Taken::All) => {}
        }
        let partial_bytes = decoder.buffered();
        link.partial_bytes.store(partial_bytes, Ordering::Relaxed);
        if partial_bytes > 0 {
            began.get_or_insert_with(Instant::now);
        }
        if link.inbox.is_full() {
            let paused = Instant::now();
            link.inbox.wait_for_capacity().await;
            began = began.map(|began| began + paused.elapsed());
        }
        let read = match began {
            None => read_into(&mut recv, &mut decoder).await,
            Some(began) => {
                let earned =
                    Duration::from_millis(decoder.buffered() as u64 * 1_000 / MIN_FRAME_RATE);
                let deadline = (began + earned).min(Instant::now()) + core.options.frame_timeout;
                match tokio::time::timeout_at(deadline, read_into(&mut recv, &mut decoder)).await {
                    Ok(read) => read,
                    Err(_) if link.silence().is_some() => {
                        let reason = "idle timeout: the peer fell silent in the middle of a frame";
                        link.give_up(reason);
                        return CloseInfo::given_up(reason);
                    }
                    Err(_) => {
                        core.counters.frame_timeouts.inc();
                        let (held, announced) = (decoder.buffered(), decoder.announced_length());
                        let limit = core.options.frame_timeout;
                        return refuse(link, close::slow_frame(held, announced, limit));
                    }
                }
            }
        };
        match read {
            Ok(Some(count)) => {
                link.flight.on_read(count);
                core.counters.bytes_in.add(count as u64);
            }
            Ok(None) if decoder.buffered() > 0 => {
                core.counters.bad_frames.inc();
                return refuse(
                    link,
                    close::cut_short(decoder.buffered(), decoder.announced_length()),
                );
            }
            Ok(None) => return on_stream_finished(link).await,
            Err(error) => return on_read_error(link, &error).await,
        }
    }
}

enum Taken {
    Some,
    All,
}

/// Moves complete frames out of the decoder. It stops early when compressed ones have grown to more than a read could
/// bring, so that the inbox keeps its limit.
fn take_frames(link: &Link, decoder: &mut Decoder, out: &mut Vec<Bytes>) -> Result<Taken, Close> {
    let limit = link.receive_limit.load(Ordering::Relaxed);
    let mut bytes = 0;
    decoder.set_limit(limit);
    while let Some(frame) = decoder.next_frame().map_err(close::bad_frame)? {
        if link.reads_bundles.load(Ordering::Relaxed) {
            bytes += bundle::unpack(frame, limit, out).ok_or_else(close::bad_bundle)?;
        } else if upload::is_compressed(&frame) && link.reads_uploads.load(Ordering::Relaxed) {
            let message = upload::decompress(&frame, limit).ok_or_else(close::bad_upload)?;
            bytes += message.len();
            out.push(message);
        } else {
            out.push(frame);
        }
        if bytes > MAX_UNPACKED_BYTES {
            return Ok(Taken::Some);
        }
    }
    Ok(Taken::All)
}

fn deliver(core: &Core, link: &Arc<Link>, frames: Vec<Bytes>) {
    link.frames_in.add(frames.len() as u64);
    core.counters.frames_in.add(frames.len() as u64);
    if !link.count_only.load(Ordering::Relaxed) {
        core.inbox.push_frames(link.id, &link.inbox, frames);
    }
}

/// Handles a stream that finished at a frame boundary. A peer that runs this implementation sends a close code next.
async fn on_stream_finished(link: &Link) -> CloseInfo {
    // Separate timeouts, so that a pause of this process uses up only one, and the close can still be read afterwards.
    for _ in 0..CLOSE_GRACE_PERIODS {
        if let Ok(error) = tokio::time::timeout(FLUSH_TIMEOUT, link.quic.closed()).await {
            return describe_end(link, &error);
        }
    }
    link.abort(Close::new(close::NORMAL, ""));
    CloseInfo::finished()
}

async fn on_read_error(link: &Link, error: &ReadError) -> CloseInfo {
    match error {
        ReadError::ConnectionLost(error) => describe_end(link, error),
        ReadError::Reset(code) => {
            let reason = format!("the peer reset the stream (code {code})");
            link.abort(Close::new(close::NORMAL, reason.clone()));
            CloseInfo {
                code: None,
                reason,
                remote: true,
            }
        }
        other => {
            link.abort(Close::new(close::NORMAL, ""));
            CloseInfo {
                code: None,
                reason: other.to_string(),
                remote: false,
            }
        }
    }
}

fn describe_end(link: &Link, error: &iroh::endpoint::ConnectionError) -> CloseInfo {
    match (error, link.local_close()) {
        (iroh::endpoint::ConnectionError::LocallyClosed, Some(ended)) => ended.clone(),
        _ => CloseInfo::lost(error),
    }
}

/// Receives datagrams until the peer opens a forbidden second stream, and returns the close for that.
async fn guard(core: &Core, link: &Arc<Link>) -> Close {
    let second = tokio::select! {
        Ok(_) = link.quic.accept_bi() => "bidirectional",
        Ok(_) = link.quic.accept_uni() => "unidirectional",
        // The reader notices the end of the connection and reports it.
        () = receive_datagrams(core, link) => return std::future::pending().await,
        else => return std::future::pending().await,
    };
    core.counters.second_streams.inc();
    close::second_stream(second)
}

async fn receive_datagrams(core: &Core, link: &Arc<Link>) {
    while let Ok(payload) = link.quic.read_datagram().await {
        if train::is_padding(&payload) {
            continue;
        }
        if link.inbox.is_full() || core.inbox.is_overloaded() {
            core.counters.datagrams_dropped.inc();
            continue;
        }
        core.counters.datagrams_in.inc();
        link.inbox.add(payload.len() + FRAME_COST);
        core.inbox.push(Item::Datagram {
            conn: link.id,
            share: link.inbox.clone(),
            payload,
        });
    }
}

async fn write(core: Arc<Core>, link: Arc<Link>, mut send: SendStream) {
    let (flight, mut throttle) = (&link.flight, WriteThrottle::default());
    loop {
        if !link.skip_write_throttle.load(Ordering::Relaxed) {
            let unwritten = link.outbox().unwritten();
            if unwritten > 0
                && let Some(pause) = throttle.delay(flight.now(), unwritten)
            {
                tokio::time::sleep(pause).await;
            }
        }
        let (mut batch, events, closing) = {
            let mut outbox = link.outbox();
            (outbox.take_calls(), outbox.event_bytes(), outbox.closing)
        };
        if batch.is_none() && events > 0 {
            // No call can follow a close, so nothing is gained by holding events back.
            let permit = if closing {
                Permit::Write(usize::MAX)
            } else {
                match flight.permit(&link.quic, flight.now(), events) {
                    Permit::Write(_) if turns::must_wait(&link, events) => Permit::Full,
                    permit => permit,
                }
            };
            let Permit::Write(bytes) = permit else {
                let limit = flight.hold_limit();
                if link.outbox().hold(limit) {
                    core.inbox.push(Item::Drained { conn: link.id });
                }
                tokio::select! {
                    () = link.wait_for_data() => {}
                    () = flight.wait(permit) => {}
                }
                continue;
            };
            batch = link.outbox().take_events(bytes);
        }
        match batch {
            Some(mut batch) => {
                let now = flight.now();
                if flight.write(&mut send, &mut batch, now).await.is_err() {
                    // The reader gets the same error and reports it.
                    link.set_gone();
                    return;
                }
                throttle.record_write(now, link.frames_in.get());
                link.frames_out.add(batch.frames());
                core.counters.frames_out.add(batch.frames());
                core.counters.bytes_out.add(batch.bytes());
                if link.outbox().mark_written(&batch) {
                    core.inbox.push(Item::Drained { conn: link.id });
                }
            }
            None if closing => {
                // Wait until the peer's QUIC has acknowledged the data or the connection has ended.
                if send.finish().is_ok() {
                    let _ = send.stopped().await;
                }
                link.notify_flushed();
                return;
            }
            None => link.wait_for_data().await,
        }
    }
}
