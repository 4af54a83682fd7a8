//! The part of SPDY/3.1 that `kubectl port-forward` uses. It has no flow control, because kubectl has none.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use flate2::{Decompress, FlushDecompress};

const HEADER_BYTES: usize = 8;
const CONTROL: u32 = 0x8003_0000;
const SYN_STREAM: u32 = CONTROL | 1;
const SYN_REPLY: u32 = CONTROL | 2;
const RST_STREAM: u32 = CONTROL | 3;
const PING: u32 = CONTROL | 6;
const FIN: u8 = 1;
const MAX_FRAME_BYTES: usize = 1024 * 1024;
const MAX_HEADER_BLOCK_BYTES: usize = 4096;
/// A zlib header with the checksum of a dictionary.
const ZLIB_HEADER_BYTES: usize = 6;

/// The protocol's compression dictionary: these words, each after its length, and then the text.
const DICTIONARY_WORDS: &str = "options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,accept-ranges,age,all\
ow,authorization,cache-control,connection,content-base,content-encoding,content-language,content-length,conten\
t-location,content-md5,content-range,content-type,date,etag,expect,expires,from,host,if-match,if-modified-sinc\
e,if-none-match,if-range,if-unmodified-since,last-modified,location,max-forwards,pragma,proxy-authenticate,pro\
xy-authorization,range,referer,retry-after,server,te,trailer,transfer-encoding,upgrade,user-agent,vary,via,war\
ning,www-authenticate,method,get,status,200 OK,version,HTTP/1.1,url,public,set-cookie,keep-alive,origin";
const DICTIONARY_TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 \
Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 \
Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May \
Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/\
jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,defla\
te,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Open {
        stream: u32,
        headers: BTreeMap<String, String>,
    },
    Data {
        stream: u32,
        bytes: Bytes,
        is_last: bool,
    },
    Reset {
        stream: u32,
    },
    /// With the frame that answers it.
    Ping(Vec<u8>),
    Other,
}

/// A frame that is malformed or too large.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// The state of one connection. The headers of all its frames form one compressed stream in each direction.
pub(super) struct Codec {
    pub(super) input: BytesMut,
    inflater: Decompress,
    has_read_headers: bool,
    has_written_headers: bool,
}

fn dictionary() -> Vec<u8> {
    let words = DICTIONARY_WORDS
        .split(',')
        .flat_map(|word| (word.len() as u32).to_be_bytes().into_iter().chain(word.bytes()));
    words.chain(DICTIONARY_TEXT.bytes()).collect()
}

/// A deflate block without compression. An empty one makes the reader return what it has.
fn stored_block(bytes: &[u8]) -> Vec<u8> {
    let length = bytes.len() as u16;
    [&[0][..], &length.to_le_bytes(), &(!length).to_le_bytes(), bytes].concat()
}

fn frame(first_word: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    [
        &first_word.to_be_bytes()[..],
        &(u32::from(flags) << 24 | payload.len() as u32).to_be_bytes(),
        payload,
    ]
    .concat()
}

pub(super) fn data(stream: u32, bytes: &[u8], is_last: bool) -> Vec<u8> {
    frame(stream, if is_last { FIN } else { 0 }, bytes)
}

impl Codec {
    pub(super) fn new() -> Self {
        // A dictionary has the same effect as earlier output.
        let mut inflater = Decompress::new(false);
        let _ = inflater.decompress_vec(
            &stored_block(&dictionary()),
            &mut Vec::with_capacity(MAX_HEADER_BLOCK_BYTES),
            FlushDecompress::Sync,
        );
        Self {
            input: BytesMut::new(),
            inflater,
            has_read_headers: false,
            has_written_headers: false,
        }
    }

    /// The frame that accepts a stream.
    pub(super) fn accept(&mut self, stream: u32) -> Vec<u8> {
        let zlib_header: &[u8] = if std::mem::replace(&mut self.has_written_headers, true) {
            &[]
        } else {
            &[0x78, 0x01]
        };
        frame(
            SYN_REPLY,
            0,
            &[&stream.to_be_bytes(), zlib_header, &stored_block(&[0; 4]), &stored_block(&[])]
                .concat(),
        )
    }

    /// Takes the next frame from the input, once it is complete.
    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, Malformed> {
        let Some(mut header) = self.input.get(..HEADER_BYTES) else { return Ok(None) };
        let (first_word, flags, length) =
            (header.get_u32(), header.get_u8(), header.get_uint(3) as usize);
        if length > MAX_FRAME_BYTES {
            return Err(Malformed);
        }
        if self.input.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        let mut payload =
            self.input.split_to(HEADER_BYTES + length).split_off(HEADER_BYTES).freeze();
        Ok(Some(match first_word {
            SYN_STREAM => {
                let headers =
                    payload.get(10..).and_then(|block| self.headers(block)).ok_or(Malformed)?;
                Frame::Open { stream: payload.get_u32(), headers }
            }
            RST_STREAM => Frame::Reset { stream: payload.try_get_u32().map_err(|_| Malformed)? },
            PING => Frame::Ping(frame(PING, 0, &payload)),
            stream if stream >> 31 == 0 => {
                Frame::Data { stream, bytes: payload, is_last: flags & FIN != 0 }
            }
            _ => Frame::Other,
        }))
    }

    fn headers(&mut self, block: &[u8]) -> Option<BTreeMap<String, String>> {
        let skipped =
            if std::mem::replace(&mut self.has_read_headers, true) { 0 } else { ZLIB_HEADER_BYTES };
        let mut plain = Vec::with_capacity(MAX_HEADER_BLOCK_BYTES);
        self.inflater
            .decompress_vec(block.get(skipped..)?, &mut plain, FlushDecompress::Sync)
            .ok()?;
        let mut plain = plain.as_slice();
        let count = plain.try_get_u32().ok()?;
        let mut text = || {
            let length = plain.try_get_u32().ok()? as usize;
            String::from_utf8(plain.split_off(..length)?.to_vec()).ok()
        };
        (0..count).map(|_| text().zip(text())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dictionary_has_the_protocols_checksum() {
        let (low, high) = dictionary().into_iter().fold((1, 0), |(low, high), byte| {
            let low = (low + u32::from(byte)) % 65521;
            (low, (high + low) % 65521)
        });
        assert_eq!(high << 16 | low, 0xe3c6_a7c2);
    }

    #[test]
    fn frames_are_read_once_they_are_complete_and_short_ones_are_refused() {
        let mut codec = Codec::new();
        let block = stored_block(b"\0\0\0\x01\0\0\0\x04port\0\0\0\x0280");
        let open = frame(
            SYN_STREAM,
            0,
            &[&[0, 0, 0, 3][..], &[0; 6 + ZLIB_HEADER_BYTES], &block].concat(),
        );
        codec.input.extend_from_slice(&open[..12]);
        assert_eq!(codec.next_frame(), Ok(None));
        codec
            .input
            .extend([&open[12..], &data(3, b"a", true), &frame(SYN_STREAM, 0, &[1])].concat());
        assert_eq!(
            codec.next_frame(),
            Ok(Some(Frame::Open { stream: 3, headers: [("port".into(), "80".into())].into() }))
        );
        assert_eq!(
            codec.next_frame(),
            Ok(Some(Frame::Data { stream: 3, bytes: "a".into(), is_last: true }))
        );
        assert_eq!(codec.next_frame(), Err(Malformed));
    }
}
