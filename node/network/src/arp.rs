//! Sends ARP probes and announcements (RFC 5227) on one interface, and receives the packets of other machines.

use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::libc::ETH_P_ARP;
use nix::sys::socket::{LinkAddr, bind};
use shoal_model::io::floating::{AddressEvent, Mac, PROBE_REQUESTS, PROBE_WAIT};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::sleep;

/// The EtherType of ARP, and the start of a packet for IPv4 over Ethernet.
const HEADER: [u8; 8] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
/// The shortest Ethernet frame, without its checksum.
const FRAME_BYTES: usize = 60;
/// The number of unrelated packets after which a reader lets other tasks run.
const MAX_BATCH: usize = 1_024;

pub(super) struct ArpSocket {
    socket: AsyncFd<Socket>,
    mac: Mac,
    ip: Ipv4Addr,
}

impl ArpSocket {
    #[allow(unsafe_code, reason = "tokio has no safe way to register a packet socket")]
    pub(super) fn open(link: &LinkAddr, ip: Ipv4Addr) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from((ETH_P_ARP as u16).to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        bind(socket.as_raw_fd(), link)?;
        // SAFETY: the socket is owned here, stays open until it is dropped, and is never replaced.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self { socket, mac: Mac(link.addr().unwrap_or_default()), ip })
    }

    pub(super) fn mac(&self) -> Mac {
        self.mac
    }

    /// A probe has no source address, so it changes no ARP cache.
    pub(super) async fn probe(&self) -> io::Result<AddressEvent> {
        for _ in 0..PROBE_REQUESTS {
            self.send_request(Ipv4Addr::UNSPECIFIED, self.ip)?;
            // The socket is read after the wait, so that a stall of this process cannot hide a reply.
            sleep(Duration::from_millis(PROBE_WAIT.0)).await;
            if let Ok(Some(event)) = self.try_receive() {
                return Ok(event);
            }
        }
        Ok(AddressEvent::ProbeEnded)
    }

    pub(super) fn announce(&self) -> io::Result<()> {
        self.send_request(self.ip, self.ip)
    }

    pub(super) fn send_request(&self, source: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let (mac, source, target) = (self.mac.0, source.octets(), target.octets());
        let fields: [&[u8]; 8] =
            [&[0xff; 6], &mac, &HEADER, &REQUEST, &mac, &source, &[0; 6], &target];
        let mut frame = fields.concat();
        frame.resize(FRAME_BYTES, 0);
        self.socket.get_ref().send(&frame).map(drop)
    }

    /// Waits for a packet from another machine that uses the address.
    pub(super) async fn receive(&self) -> io::Result<AddressEvent> {
        loop {
            match self.socket.async_io(Interest::READABLE, |_| self.try_receive()).await? {
                Some(event) => return Ok(event),
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Reads queued packets up to the first from such a machine. Fails with `WouldBlock` if the queue has none.
    fn try_receive(&self) -> io::Result<Option<AddressEvent>> {
        let mut socket = self.socket.get_ref();
        for _ in 0..MAX_BATCH {
            let mut frame = [0; FRAME_BYTES];
            let length = socket.read(&mut frame)?;
            if let Some(packet) = Packet::parse(&frame[..length])
                && packet.source == self.ip
                && packet.sender != self.mac
            {
                return Ok(Some(if packet.target == self.ip {
                    AddressEvent::Announced(packet.sender)
                } else {
                    AddressEvent::Seen(packet.sender)
                }));
            }
        }
        Ok(None)
    }
}

struct Packet {
    sender: Mac,
    source: Ipv4Addr,
    target: Ipv4Addr,
}

impl Packet {
    fn parse(frame: &[u8]) -> Option<Self> {
        let packet = frame.get(12..)?.strip_prefix(&HEADER)?;
        let (sender, rest) = packet.get(REQUEST.len()..)?.split_first_chunk::<6>()?;
        let (source, rest) = rest.split_first_chunk::<4>()?;
        let target = rest.get(6..)?.first_chunk::<4>()?;
        Some(Self { sender: Mac(*sender), source: (*source).into(), target: (*target).into() })
    }
}
