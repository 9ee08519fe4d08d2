//! Routes relay connections according to the proxy variables.
//!
//! iroh takes one HTTP proxy for all relays of an endpoint, when it is bound. So that each relay gets its own route,
//! iroh is given the *forwarder* as that proxy: a listener of this process on loopback, with a random password. It
//! exists only if a proxy variable is set.
//!
//! A relay that the proxy does not lead to is reached directly, because many machines have the variables set for other
//! programs.

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use url::Url;

use crate::relay::fault::Fault;
use crate::relay::tunnel::{self, Stream, Target};
use crate::runtime::process::PerProcess;
use crate::wire::proxy::{Proxy, ProxySettings, Variable};

/// The head start of the preferred route to a relay over the other. iroh gives a latency probe 3 s.
const HEAD_START: Duration = Duration::from_secs(1);

/// How long the direct route to a relay is preferred after its proxy has failed.
const BYPASS_PERIOD: Duration = Duration::from_secs(600);

/// The most relays for which that is remembered.
const MAX_BYPASSED: usize = 256;

/// The time in which a client of the forwarder must send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The most connections to the forwarder that have not sent their request yet.
const MAX_PENDING_REQUESTS: usize = 64;

/// A route counts as broken if the client gives up after this long without a byte from the server.
const SILENCE_LIMIT: Duration = Duration::from_millis(2500);

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// The bytes that a TLS client sends after the server's first if it rejects the certificate: an alert, which is longer
/// than a ChangeCipherSpec alone and shorter than a Finished message.
const TLS_ALERT_BYTES: std::ops::Range<usize> = 7..50;

#[derive(Debug, Default)]
struct State {
    settings: ProxySettings,
    forwarder: Option<Url>,
    /// The relays for which the direct route is preferred, and until when.
    bypassed: HashMap<Target, Instant>,
}

static STATE: PerProcess<Mutex<State>> = PerProcess::new(Mutex::default);

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads the proxy variables, and makes an endpoint that is being built follow them. Call it inside the runtime.
pub fn configure(builder: iroh::endpoint::Builder) -> iroh::endpoint::Builder {
    let settings = ProxySettings::read(|name| std::env::var(name).ok());
    {
        let mut state = state();
        if state.settings != settings {
            state.settings = settings;
            state.bypassed.clear();
        }
    }
    match forwarder() {
        Some(url) => builder.proxy_url(url),
        None => builder,
    }
}

/// Returns the URL of the forwarder, and starts it if necessary. Returns `None` if no proxy is set, or if the machine
/// has no loopback interface; relays are then reached directly.
pub fn forwarder() -> Option<Url> {
    let mut state = state();
    if !state.settings.any() {
        return None;
    }
    if state.forwarder.is_none() {
        state.forwarder = start_forwarder().ok();
    }
    state.forwarder.clone()
}

/// Returns the proxy variable that applies to a relay.
pub fn variable_for(target: &Target) -> Option<Variable> {
    state().settings.choose(&target.host, target.tls).cloned()
}

/// A connection to a relay, and the way that it took.
pub struct Routed {
    /// The connection.
    pub stream: Stream,
    /// The proxy that it goes through, if any.
    pub proxy: Option<Proxy>,
}

/// Connects to a relay through its proxy, or directly if it has none or the proxy does not lead to it.
pub async fn connect(target: &Target) -> Result<Routed, Fault> {
    let open = async |proxy: Option<Proxy>| {
        let stream = match &proxy {
            Some(proxy) => tunnel::connect_through(proxy, target).await?,
            None => tunnel::connect_directly(&target.host, target.port).await?,
        };
        Ok::<_, Fault>(Routed { stream, proxy })
    };
    let Some(proxy) = variable_for(target).and_then(|variable| variable.proxy.ok()) else {
        return open(None).await;
    };
    let bypass = (state().bypassed.get(target)).is_some_and(|until| Instant::now() < *until);
    let (first, second) = match bypass {
        true => (open(None), open(Some(proxy))),
        false => (open(Some(proxy)), open(None)),
    };
    match race(first, second).await {
        Ok(routed) => {
            if routed.proxy.is_none() != bypass {
                set_bypass(target, !bypass);
            }
            Ok(routed)
        }
        Err((first, second)) => {
            let (proxied, direct) = if bypass {
                (second, first)
            } else {
                (first, second)
            };
            let text = format!("{}, and without the proxy {}", proxied.text, direct.text);
            Err(Fault::new(proxied.cause, text))
        }
    }
}

/// Returns the first success of two attempts, or both faults. The second starts when the first has failed or has had
/// its head start.
async fn race<T, F: Future<Output = Result<T, Fault>>>(
    first: F,
    second: F,
) -> Result<T, (Fault, Fault)> {
    tokio::pin!(first, second);
    let early = timeout(HEAD_START, &mut first).await;
    let fault = match early {
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = &mut first => result,
            result = &mut second => return match result {
                Ok(found) => Ok(found),
                Err(later) => first.await.map_err(|fault| (fault, later)),
            },
        },
    };
    match fault {
        Ok(found) => Ok(found),
        Err(fault) => second.await.map_err(|later| (fault, later)),
    }
}

fn set_bypass(target: &Target, bypass: bool) {
    let (now, bypassed) = (Instant::now(), &mut state().bypassed);
    bypassed.retain(|other, until| other != target && now < *until);
    if bypass && bypassed.len() < MAX_BYPASSED {
        bypassed.insert(target.clone(), now + BYPASS_PERIOD);
    }
}

fn start_forwarder() -> io::Result<Url> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let login = format!("broker:{}", HEXLOWER.encode(&rand::random::<[u8; 16]>()));
    let url = Url::parse(&format!("http://{login}@{}", listener.local_addr()?));
    // A hash is compared in constant time.
    let expected = blake3::hash(format!("Basic {}", BASE64.encode(login.as_bytes())).as_bytes());
    let listener = TcpListener::from_std(listener)?;
    tokio::spawn(async move {
        let pending = Arc::new(Semaphore::new(MAX_PENDING_REQUESTS));
        while let Ok(permit) = pending.clone().acquire_owned().await {
            match listener.accept().await {
                // A failure reaches iroh as a closed connection, and `diagnosis.rs` finds the reason.
                Ok((client, _)) => drop(tokio::spawn(forward(client, expected, permit))),
                Err(_) => sleep(HEAD_START).await, // out of file descriptors
            }
        }
    });
    url.map_err(io::Error::other)
}

/// Reads a request to the forwarder. Returns the server that it names, and the first bytes for that server.
async fn read_request(
    client: &mut BufReader<TcpStream>,
    expected: blake3::Hash,
) -> Option<(Target, Vec<u8>)> {
    let head = tunnel::read_head(client).await.ok()?;
    if blake3::hash(tunnel::header(&head, "proxy-authorization")?.as_bytes()) != expected {
        return None;
    }
    let mut words = head.split(' ');
    let (method, server) = (words.next()?, words.next()?);
    if method != "CONNECT" {
        // The latency probe of a relay without TLS.
        let url = Url::parse(server).ok()?;
        let (target, path) = (Target::of(&url)?, url.path());
        let host = format!("{}:{}", target.host, target.port);
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        return Some((target, request.into_bytes()));
    }
    let mut target = Target::of(&Url::parse(&format!("http://{server}")).ok()?)?;
    // The request does not say whether the relay uses TLS, which decides the variable. The first byte does.
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok()?;
    let mut first = Vec::with_capacity(4096);
    client.read_buf(&mut first).await.ok()?;
    target.tls = *first.first()? == TLS_HANDSHAKE;
    Some((target, first))
}

/// Serves one connection to the forwarder.
async fn forward(
    client: TcpStream,
    expected: blake3::Hash,
    permit: OwnedSemaphorePermit,
) -> Option<()> {
    client.set_nodelay(true).ok()?;
    let mut client = BufReader::new(client);
    let request = timeout(REQUEST_TIMEOUT, read_request(&mut client, expected));
    let (target, first) = request.await.ok()??;
    drop(permit);
    let Routed { mut stream, proxy } = connect(&target).await.ok()?;
    stream.write_all(&first).await.ok()?;
    stream.flush().await.ok()?;
    let began = Instant::now();
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(stream);
    let (mut sent, mut received) = (0, 0);
    // Either end closes both directions: iroh's timeouts thus also end a connection whose server has vanished.
    let server_closed = tokio::select! {
        _ = copy(&mut from_client, &mut to_server, &mut sent) => false,
        _ = copy(&mut from_server, &mut to_client, &mut received) => true,
    };
    // A proxy or firewall may accept every connection, and then close it, stay silent or show its own certificate.
    let unanswered = received == 0 && (server_closed || began.elapsed() >= SILENCE_LIMIT);
    if unanswered || (target.tls && TLS_ALERT_BYTES.contains(&sent)) {
        set_bypass(&target, proxy.is_some());
    }
    Some(())
}

/// Copies bytes until the reader ends, and counts them.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    count: &mut usize,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    while let length @ 1.. = from.read(&mut buffer).await? {
        *count = count.saturating_add(length);
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
    }
    Ok(())
}
