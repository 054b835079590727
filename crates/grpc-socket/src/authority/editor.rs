//! Edits the `:authority` of HTTP/2 requests in place, in the byte stream from a client.
//!
//! Every character that an authority cannot contain is replaced by a valid character, so
//! `/run/csi.sock` becomes `-run-csi.sock`. An edit never changes a length, neither encoded nor
//! decoded. Therefore nothing has to be buffered, and the HPACK tables of client and server keep
//! the same layout: a later request that refers to an entry of the table gets the edited text.
//!
//! [`AuthorityEditor`] passes the bytes one at a time to [`HeaderParser`], through a shared
//! [`ByteCursor`]. The parser may replace the current byte, or tell the editor to skip bytes.
//!
//! HPACK is the header compression of HTTP/2. A *header block* is the compressed headers of one
//! request, and the *dynamic table* holds recent headers that later requests can refer to by index.
//! The comments cite RFC 9113 for HTTP/2, and RFC 7541 for HPACK.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

/// An editor that rewrites the `:authority` header in the bytes that a client sends on one
/// connection.
pub(crate) struct AuthorityEditor {
    cursor: Arc<ByteCursor>,
    /// The running [`HeaderParser`], which is suspended whenever it needs the next byte.
    parser: Pin<Box<dyn Future<Output = !> + Send + Sync>>,
}

impl AuthorityEditor {
    /// Creates an editor that replaces invalid characters, such as `/`, in the `:authority` header
    /// of each request, so that an HTTP/2 server accepts the request.
    pub(crate) fn repair() -> Self {
        Self::new(None)
    }

    /// Creates an editor that overwrites the `:authority` header of each HTTP/2 request with
    /// `authority`. The header that the client sends must already have the same length as
    /// `authority`.
    pub(crate) fn replace(authority: String) -> Self {
        Self::new(Some(authority))
    }

    fn new(replacement: Option<String>) -> Self {
        let cursor = Arc::new(ByteCursor::default());
        let parser = HeaderParser {
            cursor: Arc::clone(&cursor),
            replacement,
            block_len: 0,
            padding_len: 0,
            is_authority_entry: VecDeque::new(),
        };
        let mut editor = Self { cursor, parser: Box::pin(parser.run()) };
        editor.resume_parser();
        editor
    }

    /// Rewrites, in place, any `:authority` header in the next chunk of the client's HTTP/2 byte
    /// stream. A chunk can have any size.
    pub(crate) fn edit(&mut self, bytes: &mut [u8]) {
        let mut bytes = bytes.iter_mut();
        loop {
            let skip_len = self.cursor.skip_len.swap(0, Relaxed);
            let available_len = bytes.len();
            let Some(byte) = bytes.nth(skip_len) else {
                // The chunk has ended, so the rest of the skip applies to the next chunk.
                self.cursor.skip(skip_len - available_len);
                return;
            };
            self.cursor.byte.store(*byte, Relaxed);
            self.resume_parser();
            *byte = self.cursor.byte.load(Relaxed);
        }
    }

    /// Runs the HTTP/2 header parser until it needs the next byte of the stream.
    fn resume_parser(&mut self) {
        let _ = self.parser.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
}

impl fmt::Debug for AuthorityEditor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestEditor").finish_non_exhaustive()
    }
}

/// The shared position in the byte stream, through which [`AuthorityEditor`] passes one byte at a
/// time to [`HeaderParser`], and gets the edited byte back.
///
/// Bytes arrive in chunks of any size. The parser is an `async fn` so that it can wait for the next
/// byte anywhere, and still read like the protocol. No async runtime is involved.
#[derive(Default)]
struct ByteCursor {
    /// The byte of the HTTP/2 stream that the header parser is reading now, and may replace.
    byte: AtomicU8,
    /// The number of upcoming bytes in the HTTP/2 stream that the header parser does not need to
    /// see.
    skip_len: AtomicUsize,
}

impl ByteCursor {
    /// Suspends the header parser until the next byte of the client's HTTP/2 stream arrives, and
    /// returns that byte.
    async fn next_byte(&self) -> u8 {
        let mut has_suspended = false;
        let suspend_once = poll_fn(|_| {
            if has_suspended {
                return Poll::Ready(());
            }
            has_suspended = true;
            Poll::Pending
        });
        suspend_once.await;
        self.byte.load(Relaxed)
    }

    /// Overwrites, in the client's HTTP/2 stream, the byte that the header parser has read last.
    fn replace(&self, byte: u8) {
        self.byte.store(byte, Relaxed);
    }

    /// Skips the next `len` bytes of the client's HTTP/2 stream, so that the header parser does not
    /// see them.
    fn skip(&self, len: usize) {
        self.skip_len.fetch_add(len, Relaxed);
    }
}

/// The length of the fixed text with which an HTTP/2 client starts a connection, in bytes.
const PREFACE_LEN: usize = 24;

/// The type of the HTTP/2 frame that starts a header block (HTTP/2, section 6.2).
const HEADERS_FRAME: u8 = 0x1;

/// The type of the HTTP/2 frame that continues a header block (HTTP/2, section 6.10).
const CONTINUATION_FRAME: u8 = 0x9;

/// The flag of a HEADERS frame that has padding after its header block.
const PADDED_FLAG: u8 = 0x8;

/// The flag of a HEADERS frame that has five bytes of priority data before its header block.
const PRIORITY_FLAG: u8 = 0x20;

// The number of leading zero bits in the first byte gives the kind of a header field (HPACK,
// section 6).

/// The number of leading zero bits in an HPACK header field that only refers to an entry of a table
/// (bit pattern `1`).
const INDEXED_FIELD: u32 = 0;

/// The number of leading zero bits in an HPACK header field that has a literal value and is added
/// to the dynamic table (bit pattern `01`).
const LITERAL_WITH_INDEXING: u32 = 1;

/// The number of leading zero bits in the HPACK instruction that changes the size of the dynamic
/// table (bit pattern `001`).
const TABLE_SIZE_UPDATE: u32 = 2;

/// The minimum number of leading zero bits in an HPACK header field that has a literal value and is
/// not added to the dynamic table (bit pattern `0000` or `0001`).
const LITERAL_WITHOUT_INDEXING: u32 = 3;

/// The index of `:authority` in HPACK's static table (HPACK, appendix A).
const AUTHORITY_INDEX: usize = 1;

/// The index of the newest entry in HPACK's dynamic table (HPACK, section 2.3.3).
const FIRST_DYNAMIC_INDEX: usize = 62;

/// The maximum number of entries in HPACK's dynamic table. The table has 4096 bytes, and an entry
/// takes at least 32 bytes (HPACK, section 4.1).
const MAX_DYNAMIC_ENTRIES: usize = 128;

/// A parser that finds and edits the `:authority` values in a client's HTTP/2 byte stream. The
/// parser does not report malformed input, because the server that reads the stream next does that.
struct HeaderParser {
    cursor: Arc<ByteCursor>,
    /// The value that overwrites the `:authority` header of each request, or `None` to replace only
    /// the invalid characters in that header.
    replacement: Option<String>,
    /// The number of unread header block bytes in the current frame.
    block_len: usize,
    /// The number of padding bytes that follow the header block in the current frame.
    padding_len: usize,
    /// Whether each entry of HPACK's dynamic table is an `:authority` header, with the newest entry
    /// first.
    is_authority_entry: VecDeque<bool>,
}

impl HeaderParser {
    /// Parses everything that the client sends on an HTTP/2 connection, and edits each `:authority`
    /// header.
    async fn run(mut self) -> ! {
        self.cursor.skip(PREFACE_LEN);
        loop {
            self.read_field().await;
        }
    }

    /// Returns the next byte of a request's compressed headers, and moves on to the next HTTP/2
    /// frame if necessary.
    async fn next_block_byte(&mut self) -> u8 {
        self.find_block().await;
        self.block_len -= 1;
        self.cursor.next_byte().await
    }

    /// Skips `len` bytes of a request's compressed headers, which may span several HTTP/2 frames.
    async fn skip_block_bytes(&mut self, mut len: usize) {
        while len > 0 {
            self.find_block().await;
            let part_len = len.min(self.block_len);
            self.cursor.skip(part_len);
            self.block_len -= part_len;
            len -= part_len;
        }
    }

    /// Advances to the next frame with header block bytes, unless the current frame still has
    /// unread header block bytes (HTTP/2, section 4.3).
    async fn find_block(&mut self) {
        while self.block_len == 0 {
            self.cursor.skip(mem::take(&mut self.padding_len));
            self.read_frame_header().await;
        }
    }

    /// Reads a frame up to the start of its header block, or skips a frame that has no header block
    /// (HTTP/2, sections 4.1, 6.2 and 6.10).
    async fn read_frame_header(&mut self) {
        let mut header = [0; 9];
        for byte in &mut header {
            *byte = self.cursor.next_byte().await;
        }
        let [len0, len1, len2, kind, flags, ..] = header;
        let mut len = u32::from_be_bytes([0, len0, len1, len2]) as usize;
        if kind != HEADERS_FRAME && kind != CONTINUATION_FRAME {
            self.cursor.skip(len);
            return;
        }
        if kind == HEADERS_FRAME && flags & PADDED_FLAG != 0 {
            self.padding_len = self.cursor.next_byte().await.into();
            len = len.saturating_sub(1 + self.padding_len);
        }
        if kind == HEADERS_FRAME && flags & PRIORITY_FLAG != 0 {
            self.cursor.skip(5);
            len = len.saturating_sub(5);
        }
        self.block_len = len;
    }

    /// Reads one header field, and edits its value if the field is `:authority` (HPACK, section 6).
    async fn read_field(&mut self) {
        let first_byte = self.next_block_byte().await;
        let kind = first_byte.leading_zeros().min(LITERAL_WITHOUT_INDEXING);
        let index = self.read_integer(first_byte, 7 - kind).await;
        if kind == INDEXED_FIELD || kind == TABLE_SIZE_UPDATE {
            // An indexed field was edited when it was added to the table.
            return;
        }
        let is_authority = match index {
            // The index 0 means that a literal name follows.
            0 => self.read_literal_name().await,
            AUTHORITY_INDEX => true,
            _ => {
                self.is_authority_entry.get(index.wrapping_sub(FIRST_DYNAMIC_INDEX)) == Some(&true)
            }
        };
        if kind == LITERAL_WITH_INDEXING {
            self.is_authority_entry.push_front(is_authority);
            self.is_authority_entry.truncate(MAX_DYNAMIC_ENTRIES);
        }
        self.read_value(is_authority).await;
    }

    /// Reads the literal name of a header field, and returns whether the name is `:authority`
    /// (HPACK, section 5.2).
    async fn read_literal_name(&mut self) -> bool {
        let first_byte = self.next_block_byte().await;
        let expected: &[u8] = match first_byte {
            ..0x80 => b":authority",
            // The high bit marks a Huffman-coded name. These bytes encode `:authority`.
            0x80.. => b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f",
        };
        let len = self.read_integer(first_byte, 7).await;
        let mut is_authority = len == expected.len();
        for position in 0..len {
            let byte = self.next_block_byte().await;
            if expected.get(position) != Some(&byte) {
                is_authority = false;
            }
        }
        is_authority
    }

    /// Reads the value of a header field, and edits the value if `is_authority` is set (HPACK,
    /// section 5.2).
    async fn read_value(&mut self, is_authority: bool) {
        let first_byte = self.next_block_byte().await;
        if !is_authority {
            let len = self.read_integer(first_byte, 7).await;
            self.skip_block_bytes(len).await;
            return;
        }
        let is_huffman = first_byte >= 0x80;
        if self.replacement.is_some() {
            // Clear the Huffman bit, because the replacement is plain text.
            self.cursor.replace(first_byte & 0x7f);
        }
        let mut repair = AuthorityRepair::default();
        let len = self.read_integer(first_byte, 7).await;
        for position in 0..len {
            let byte = self.next_block_byte().await;
            let edited_byte = match &self.replacement {
                Some(text) => text.as_bytes().get(position).copied().unwrap_or(byte),
                None if is_huffman => repair.repair_huffman_byte(byte),
                None => repair.repair_plain_byte(byte),
            };
            self.cursor.replace(edited_byte);
        }
    }

    /// Reads a variable-length integer that starts in the lowest `prefix_len` bits of `first_byte`
    /// (HPACK, section 5.1).
    async fn read_integer(&mut self, first_byte: u8, prefix_len: u32) -> usize {
        let prefix_max = (1 << prefix_len) - 1;
        let mut value = usize::from(first_byte) & prefix_max;
        if value < prefix_max {
            return value;
        }
        for shift in (0..).step_by(7) {
            let byte = self.next_block_byte().await;
            value = value.saturating_add(usize::from(byte & 0x7f).unbounded_shl(shift));
            if byte < 0x80 {
                break;
            }
        }
        value
    }
}

/// The upper bounds of HPACK's Huffman codes, by code length: `n` bits form a complete code if
/// their value is less than the entry at index `n` (HPACK, appendix B). The table omits codes of
/// more than 15 bits, because their characters do not occur in an `:authority`.
const HUFFMAN_CODE_LIMITS: [u16; 16] =
    [0, 0, 0, 0, 0, 0xa, 0x2e, 0x7c, 0xfe, 0, 0x3fd, 0x7fd, 0xffc, 0x1ffe, 0x3ffe, 0x7fff];

/// The state for repairing one `:authority` value, in which each invalid character is replaced by a
/// valid character.
#[derive(Default)]
struct AuthorityRepair {
    /// Whether the `:authority` value has turned out to be a socket path, because it had an invalid
    /// character such as `/`. In a path, a colon does not start a port, so later colons are
    /// replaced too.
    is_path: bool,
    /// The bits of the current Huffman code that have been read so far.
    code: u16,
    /// The number of bits of the current Huffman code that have been read so far.
    code_len: usize,
}

impl AuthorityRepair {
    /// Returns `byte` if it is valid at this point of an uncompressed `:authority` value, and
    /// otherwise returns `-`.
    fn repair_plain_byte(&mut self, byte: u8) -> u8 {
        let allowed: &[u8] = if self.is_path { b"-._" } else { b"-._~!$&'()*+,;=:@[]" };
        if byte.is_ascii_alphanumeric() || allowed.contains(&byte) {
            return byte;
        }
        self.is_path = true;
        b'-'
    }

    /// Returns the next byte of a Huffman-coded `:authority` value, changed so that the value has
    /// only valid characters. Setting one bit turns the code of an invalid character into the code
    /// of a valid character with the same length.
    fn repair_huffman_byte(&mut self, mut byte: u8) -> u8 {
        for bit in (0..8).rev().map(|shift| 1 << shift) {
            let must_set_bit = match (self.code_len, self.code) {
                // 010100 and 010101, space and `%`, become 010110 and 010111, `-` and `.`.
                (4, 0b0101) => true,
                // 011000, `/`, becomes 011001, `3`.
                (5, 0b01100) => true,
                // 1011100, `:`, becomes 1011101, `B`.
                (6, 0b101110) => self.is_path,
                _ => false,
            };
            if must_set_bit && byte & bit == 0 {
                byte |= bit;
                self.is_path = true;
            }
            self.code = self.code << 1 | u16::from(byte & bit != 0);
            self.code_len += 1;
            if HUFFMAN_CODE_LIMITS.get(self.code_len).is_some_and(|limit| self.code < *limit) {
                self.code = 0;
                self.code_len = 0;
            }
        }
        byte
    }
}
