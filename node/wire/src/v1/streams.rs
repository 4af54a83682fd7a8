//! How a client tells the end of a stream from a break.

/// In a request that upgrades to a container's input and output, this header asks for *chunked* output. The container's node repeats
/// it in its response if it complies.
///
/// Each chunk is a length of four bytes, big-endian, and that many bytes of the engine's output. An empty chunk ends the output. Nodes
/// in between pass the chunks on unchanged, so a break anywhere on the way leaves the output without its end.
pub const CHUNKED_SESSION: &str = "shoal-chunked-session";

/// The largest chunk of a [chunked session](CHUNKED_SESSION).
pub const MAX_SESSION_CHUNK_BYTES: usize = 32 * 1024;

/// The HTTP trailer with the reason why a log or an archive is incomplete. A client asks for it with `error_trailer=true`.
pub const ERROR_TRAILER: &str = "shoal-error";
