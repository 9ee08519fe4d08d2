//! Breaks an endpoint on purpose, for the tests of what follows a failure.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use crate::net::core::Core;
use crate::net::sockets::Socket;
use crate::runtime::error::{Error, Result};
use crate::runtime::executor;
use crate::runtime::panics::Place;

/// Injects the fault with this name. `Diagnostics._inject_fault` in `_gossip_ext.pyi` lists them.
pub fn inject(core: &Core, fault: &str) -> Result<()> {
    let socket = core.sockets.current().ok_or(Error::Closed)?;
    let runtime = executor::runtime()?;
    match fault {
        "handshake" => Place::Handshake.inject_panic(),
        "connection" => Place::Acknowledgement.inject_panic(),
        "driver" => drop(runtime.spawn(panic_in_driver(socket))),
        "stop" => drop(runtime.spawn(async move { socket.iroh.close().await })),
        _ => return Err(Error::Value(format!("there is no fault {fault:?}"))),
    }
    Ok(())
}

/// Makes the socket's driver panic at the next incoming connection. It calls wakers while it holds the endpoint's lock.
async fn panic_in_driver(socket: Socket) {
    let mut accepting = pin!(socket.iroh.accept());
    let waker = Waker::from(Arc::new(Panicking));
    let _ = accepting.as_mut().poll(&mut Context::from_waker(&waker));
    socket.drain.until_released(pending::<()>()).await;
}

struct Panicking;

impl Wake for Panicking {
    fn wake(self: Arc<Self>) {
        panic!("injected by a test");
    }
}
