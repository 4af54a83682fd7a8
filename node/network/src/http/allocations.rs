//! Guards the cost of a proxied request by counting its allocations, which do not depend on the machine's load.
//!
//! The counters are thread-local, so they miss the replica and other tests. The proxy shares the test's thread only with
//! the client, which does not allocate.
//!
//! Like nginx and HAProxy, shoal needs two reads and two sends for a plain request. It differs in user space: hyper
//! turns each head into a header map, allocates new buffers for each message, and passes requests and bodies through
//! channels. No function but `memmove` takes more than 2% there. This is a `perf` profile of plain HTTP in `bench
//! ingress`, on Intel cores without LTO:
//!
//! | part | share of the CPU time |
//! | --- | --- |
//! | system calls | 51% |
//! | hyper, its parser, header maps and buffers | 15% |
//! | `malloc` and `memmove` | 11% |
//! | tokio | 8% |
//! | routing, retries, timeouts and metrics | 7% |
//! | the standard library and the rest | 8% |
//!
//! h2 flushes after each data frame, but collecting the responses of a connection into fewer TLS records does not raise the request rate.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use shoal_settings::HttpSettings;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::forward::Forwarder;
use super::forward::tests::forwarder_to;
use super::{Admission, connection};
use crate::limits::ConnectionLimiter;

/// The budget of a GET on open connections. Measure with `bench ingress` before raising it.
const MAX_ALLOCATIONS: usize = 17;
const MAX_ALLOCATED_BYTES: usize = 36_000;
/// A connection's first 200 requests may need fewer allocations, because its first buffer can be larger than the later ones.
const REQUESTS: usize = 501;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: all memory comes from the system's allocator, and the counters neither allocate nor panic.
#[allow(unsafe_code, reason = "an allocator has no safe interface")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get().wrapping_add(1));
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get().wrapping_add(layout.size()));
        // SAFETY: the caller has the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Answers the requests of one connection.
fn respond(mut stream: &TcpStream) -> io::Result<()> {
    for line in BufReader::new(stream).lines() {
        if line?.is_empty() {
            stream.write_all(
                b"HTTP/1.1 200 OK\r\nconnection: keep-alive\r\ncontent-length: 1\r\n\r\n!",
            )?;
        }
    }
    Ok(())
}

/// Starts a replica, and returns a forwarder with a route to it.
fn start_replica() -> Forwarder {
    let replica = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = replica.local_addr().unwrap().port();
    thread::spawn(move || {
        for stream in replica.incoming() {
            thread::spawn(move || respond(&stream?));
        }
    });
    forwarder_to(port, shoal_model::spec::routes::Scheme::Http)
}

#[tokio::test]
async fn a_request_stays_within_its_allocation_budget() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (mut stream, peer) = listener.accept().await.unwrap();
    let limiter = Arc::new(ConnectionLimiter::new());
    let reserved = limiter.acquire().await.unwrap();
    let admission =
        Admission { limiter, settings: HttpSettings::default(), requests: Arc::default() };
    let admitted = admission.admit(&mut stream, peer.ip(), reserved).await.unwrap();
    tokio::spawn(connection(stream, admitted, None, Arc::new(start_replica())));

    let (mut samples, mut response) = ([(0, 0); REQUESTS], Vec::with_capacity(1024));
    for sample in &mut samples {
        client.write_all(b"GET /x HTTP/1.1\r\nhost: a\r\naccept: */*\r\n\r\n").await.unwrap();
        response.clear();
        while !response.ends_with(b"!") {
            assert_ne!(client.read_buf(&mut response).await.unwrap(), 0);
            assert!(response.starts_with(b"HTTP/1.1 200"));
        }
        *sample = (ALLOCATIONS.take(), ALLOCATED_BYTES.take());
    }
    // The median ignores the requests that open a connection to the replica: the first, and any after a long stall.
    samples.sort_unstable();
    let (allocations, bytes) = samples[REQUESTS / 2];
    assert!(allocations <= MAX_ALLOCATIONS && bytes <= MAX_ALLOCATED_BYTES, "{samples:?}");
}
