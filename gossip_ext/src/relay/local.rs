//! A client of the relay server inside its own process, through which the relay exchanges datagrams with its clients.
//!
//! `iroh-relay` accepts any stream of frames as a connection, but keeps its frame codec private. The four frames that
//! are needed here are therefore encoded by hand.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use iroh::PublicKey;
use iroh_relay::KeyCache;
use iroh_relay::http::ProtocolVersion;
use iroh_relay::protos::common::FrameType;
use iroh_relay::protos::streams::StreamError;
use iroh_relay::server::client::Config;
use iroh_relay::server::clients::Clients;
use iroh_relay::server::streams::RelayedStream;
use iroh_relay::server::{Metrics, OnDisconnectGuard};
use n0_future::{Sink, Stream};
use tokio::sync::mpsc;

use crate::wire::vouch;

/// The most datagrams that wait for the server: one for each hub of each connection that may be waiting.
const QUEUE_LENGTH: usize = 16_384;

/// The byte of a datagram frame that holds its explicit congestion notification.
const NO_ECN: u8 = 0;

/// The sending side of the relay's own connection, which has the NodeId [`vouch::relay_id`].
#[derive(Debug)]
pub struct LocalClient {
    frames: mpsc::Sender<Bytes>,
    metrics: Arc<Metrics>,
}

impl LocalClient {
    /// Connects to the server. `on_datagram` is called with the sender of each datagram, whom the server has
    /// authenticated.
    pub fn register(
        clients: &Clients,
        metrics: Arc<Metrics>,
        on_datagram: impl Fn(PublicKey, &[u8]) + Send + Unpin + 'static,
    ) -> Self {
        let (frames, outgoing) = mpsc::channel(QUEUE_LENGTH);
        let stream = Frames {
            outgoing,
            pong: None,
            on_datagram,
        };
        let config = Config::new(
            OnDisconnectGuard::empty(vouch::relay_id()),
            RelayedStream::new(stream, KeyCache::new(0)),
            ProtocolVersion::V2,
        );
        clients.register(config, metrics.clone());
        Self { frames, metrics }
    }

    /// Sends a datagram to a client. If the queue is full, it counts as a dropped packet, and its answer times out.
    pub fn send(&self, to: PublicKey, datagram: &[u8]) {
        let kind = FrameType::ClientToRelayDatagram as u8;
        let frame = [&[kind][..], to.as_bytes(), &[NO_ECN], datagram].concat();
        if self.frames.try_send(frame.into()).is_err() {
            self.metrics.send_packets_dropped.inc();
        }
    }
}

/// The connection as the server sees it.
struct Frames<F> {
    outgoing: mpsc::Receiver<Bytes>,
    /// The reply to the server's last ping. The server polls for frames after each one that it has written.
    pong: Option<Bytes>,
    on_datagram: F,
}

impl<F: Unpin> Stream for Frames<F> {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.pong.take() {
            Some(pong) => Poll::Ready(Some(Ok(pong))),
            None => self.outgoing.poll_recv(context).map(|frame| frame.map(Ok)),
        }
    }
}

impl<F: Fn(PublicKey, &[u8]) + Unpin> Sink<Bytes> for Frames<F> {
    type Error = StreamError;

    fn start_send(mut self: Pin<&mut Self>, frame: Bytes) -> Result<(), StreamError> {
        match frame.split_first() {
            Some((&kind, data)) if kind == FrameType::Ping as u8 => {
                self.pong = Some([&[FrameType::Pong as u8], data].concat().into());
            }
            Some((&kind, body)) if kind == FrameType::RelayToClientDatagram as u8 => {
                if let Some((sender, [_ecn, datagram @ ..])) = body.split_first_chunk()
                    && let Ok(sender) = PublicKey::from_bytes(sender)
                {
                    (self.on_datagram)(sender, datagram);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn poll_ready(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        Poll::Ready(Ok(()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        Poll::Ready(Ok(()))
    }
}
