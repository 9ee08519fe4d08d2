//! All that differs on Windows: the counterparts of `fd.rs`, `pipe.rs` and `signal.rs`, which document the functions.
//!
//! tokio cannot wait for asyncio's selector here. So `drive` fails, and the runtime always has its own thread.

pub mod pipe {
    use std::io::{self, Read, Write};
    use std::net::{Ipv4Addr, TcpListener, TcpStream};
    use std::os::windows::io::{AsRawSocket, RawSocket};

    pub type Fileno = RawSocket;

    /// A loopback connection, because `select` accepts only sockets.
    #[derive(Debug)]
    pub struct WakePipe {
        reader: TcpStream,
        writer: TcpStream,
    }

    impl WakePipe {
        pub fn new() -> io::Result<Self> {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            let writer = TcpStream::connect(listener.local_addr()?)?;
            writer.set_nodelay(true)?;
            // Another program may have connected first. Our own connection is in the queue already.
            loop {
                let (reader, peer) = listener.accept()?;
                if peer == writer.local_addr()? {
                    return Ok(Self { reader, writer });
                }
            }
        }

        pub fn fill(&self) {
            let _ = (&self.writer).write_all(&[0]);
        }

        pub fn empty(&self) {
            // This read blocks, because the byte may still be on its way.
            let _ = (&self.reader).read_exact(&mut [0]);
        }

        pub fn fileno(&self) -> Fileno {
            self.reader.as_raw_socket()
        }
    }
}

pub mod fd {
    use std::io;

    pub type RawFd = std::ffi::c_int;

    /// A type without values, because nothing can be watched.
    #[derive(Debug)]
    pub enum Watch {}

    impl Watch {
        pub fn new(_: RawFd) -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub fn fd(&self) -> RawFd {
            match *self {}
        }

        pub fn is_readable(&self) -> bool {
            match *self {}
        }

        pub async fn readable(&self) -> io::Result<()> {
            match *self {}
        }
    }
}

pub mod signal {
    use std::io::ErrorKind;

    use super::fd::RawFd;
    use crate::runtime::error::{Error, Result};

    pub fn wakeup_fd() -> Result<RawFd> {
        Err(Error::Os(ErrorKind::Unsupported.into()))
    }

    pub async fn wait_for_signal() -> Result<()> {
        Err(Error::Os(ErrorKind::Unsupported.into()))
    }
}
