//! Edits the `:authority` of HTTP/2 requests while their bytes pass by.
//!
//! Every character that an authority cannot contain is replaced by one that it can, so
//! `/run/csi.sock` becomes `-run-csi.sock`. No length changes, neither encoded nor decoded.
//! Therefore nothing has to be buffered, and the HPACK tables of client and server stay the same:
//! a later request that refers to an entry of the table gets the edited text.
//!
//! HTTP/2 is RFC 9113, and HPACK is RFC 7541.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

/// Edits what a client sends on one connection.
pub(crate) struct AuthorityEditor {
    cursor: Arc<ByteCursor>,
    parser: Pin<Box<dyn Future<Output = Infallible> + Send + Sync>>,
}

impl AuthorityEditor {
    /// Replaces what a server would not accept.
    pub(crate) fn repair() -> Self {
        Self::new(None)
    }

    /// Puts `authority` in the place of a text of the same length.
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
            table: VecDeque::new(),
        };
        let mut editor = Self { cursor, parser: Box::pin(parser.run()) };
        editor.resume_parser();
        editor
    }

    /// Edits the next bytes of the connection.
    pub(crate) fn edit(&mut self, bytes: &mut [u8]) {
        let mut bytes = bytes.iter_mut();
        loop {
            let (skip, available) = (self.cursor.skip.swap(0, Relaxed), bytes.len());
            let Some(byte) = bytes.nth(skip) else {
                return self.cursor.skip(skip - available);
            };
            self.cursor.byte.store(*byte, Relaxed);
            self.resume_parser();
            *byte = self.cursor.byte.load(Relaxed);
        }
    }

    /// Lets the parser run until it needs the next byte.
    fn resume_parser(&mut self) {
        let _ = self.parser.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
}

impl fmt::Debug for AuthorityEditor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestEditor").finish_non_exhaustive()
    }
}

/// The current byte of the connection. The editor and the parser take turns with it.
///
/// Bytes arrive in pieces of any size. The parser is an `async fn` so that it can wait for the next
/// byte anywhere, and still read like the protocol. No runtime is involved.
#[derive(Default)]
struct ByteCursor {
    byte: AtomicU8,
    /// How many bytes the parser does not want to see before the next one.
    skip: AtomicUsize,
}

impl ByteCursor {
    /// Returns control to the editor until it has the next byte.
    async fn next_byte(&self) -> u8 {
        let mut is_next = false;
        poll_fn(|_| if mem::replace(&mut is_next, true) { Poll::Ready(()) } else { Poll::Pending })
            .await;
        self.byte.load(Relaxed)
    }

    fn replace(&self, byte: u8) {
        self.byte.store(byte, Relaxed);
    }

    fn skip(&self, len: usize) {
        self.skip.fetch_add(len, Relaxed);
    }
}

const PREFACE_LEN: usize = 24;

/// Frame types and flags (HTTP/2, section 6).
const HEADERS_FRAME: u8 = 0x1;
const CONTINUATION_FRAME: u8 = 0x9;
const PADDED_FLAG: u8 = 0x8;
const PRIORITY_FLAG: u8 = 0x20;

/// Kinds of header fields, by the number of zero bits they start with (HPACK, section 6). A literal
/// field is either added to the dynamic table or not.
const INDEXED_FIELD: u32 = 0;
const LITERAL_WITH_INDEXING: u32 = 1;
const TABLE_SIZE_UPDATE: u32 = 2;
const LITERAL_WITHOUT_INDEXING: u32 = 3;

/// Index of `:authority` in the static table, and of the newest entry in the dynamic table (HPACK,
/// section 2.3.3 and appendix A).
const AUTHORITY_INDEX: usize = 1;
const FIRST_DYNAMIC_INDEX: usize = 62;

/// The dynamic table has 4096 bytes, and an entry takes at least 32 (HPACK, section 4.1).
const MAX_DYNAMIC_ENTRIES: usize = 128;

/// Reads a connection from the preface on. Errors are left to the server that reads it next.
struct HeaderParser {
    cursor: Arc<ByteCursor>,
    /// The authority to send. `None` repairs the one that is there.
    replacement: Option<String>,
    /// What is left of the current frame's part of a header block, and of the padding behind it.
    block_len: usize,
    padding_len: usize,
    /// Which entries of the dynamic table are authorities, the newest first.
    table: VecDeque<bool>,
}

impl HeaderParser {
    async fn run(mut self) -> Infallible {
        self.cursor.skip(PREFACE_LEN);
        loop {
            self.read_field().await;
        }
    }

    /// The next byte of a header block.
    async fn next_block_byte(&mut self) -> u8 {
        self.find_block().await;
        self.block_len -= 1;
        self.cursor.next_byte().await
    }

    /// Passes over bytes of a header block.
    async fn skip_block_bytes(&mut self, mut len: usize) {
        while len > 0 {
            self.find_block().await;
            let part = len.min(self.block_len);
            self.cursor.skip(part);
            self.block_len -= part;
            len -= part;
        }
    }

    /// Goes to the next frame if the header block continues there (HTTP/2, section 4.3).
    async fn find_block(&mut self) {
        while self.block_len == 0 {
            self.cursor.skip(mem::take(&mut self.padding_len));
            self.read_frame_header().await;
        }
    }

    /// Reads what comes before the header block in a frame, or skips a frame that has none (HTTP/2,
    /// sections 4.1, 6.2 and 6.10).
    async fn read_frame_header(&mut self) {
        let mut header = [0; 9];
        for byte in &mut header {
            *byte = self.cursor.next_byte().await;
        }
        let [len0, len1, len2, kind, flags, ..] = header;
        let mut len = u32::from_be_bytes([0, len0, len1, len2]) as usize;
        if kind != HEADERS_FRAME && kind != CONTINUATION_FRAME {
            return self.cursor.skip(len);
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

    /// Reads a header field, and edits its value if it is an authority (HPACK, section 6).
    async fn read_field(&mut self) {
        let first = self.next_block_byte().await;
        let kind = first.leading_zeros().min(LITERAL_WITHOUT_INDEXING);
        let index = self.read_integer(first, 7 - kind).await;
        if kind == INDEXED_FIELD || kind == TABLE_SIZE_UPDATE {
            // An indexed field was edited when it was added to the table.
            return;
        }
        let is_authority = match index {
            0 => self.read_literal_name().await,
            AUTHORITY_INDEX => true,
            _ => self.table.get(index.wrapping_sub(FIRST_DYNAMIC_INDEX)) == Some(&true),
        };
        if kind == LITERAL_WITH_INDEXING {
            self.table.push_front(is_authority);
            self.table.truncate(MAX_DYNAMIC_ENTRIES);
        }
        self.read_value(is_authority).await;
    }

    /// Reads a literal name (HPACK, section 5.2).
    async fn read_literal_name(&mut self) -> bool {
        let first = self.next_block_byte().await;
        let expected: &[u8] = match first {
            ..0x80 => b":authority",
            // The same in Huffman code.
            0x80.. => b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f",
        };
        let len = self.read_integer(first, 7).await;
        let mut is_authority = len == expected.len();
        for at in 0..len {
            is_authority &= expected.get(at) == Some(&self.next_block_byte().await);
        }
        is_authority
    }

    /// Reads a value, and edits it if it is an authority (HPACK, section 5.2).
    async fn read_value(&mut self, is_authority: bool) {
        let first = self.next_block_byte().await;
        if !is_authority {
            let len = self.read_integer(first, 7).await;
            return self.skip_block_bytes(len).await;
        }
        let is_huffman = first >= 0x80;
        if self.replacement.is_some() {
            // The replacement is plain text.
            self.cursor.replace(first & 0x7f);
        }
        let mut repair = AuthorityRepair::default();
        for at in 0..self.read_integer(first, 7).await {
            let byte = self.next_block_byte().await;
            self.cursor.replace(match &self.replacement {
                Some(text) => text.as_bytes().get(at).copied().unwrap_or(byte),
                None if is_huffman => repair.repair_huffman_byte(byte),
                None => repair.repair_plain_byte(byte),
            });
        }
    }

    /// Reads an integer that starts in the last bits of `first` (HPACK, section 5.1).
    async fn read_integer(&mut self, first: u8, prefix_len: u32) -> usize {
        let max = (1 << prefix_len) - 1;
        let mut value = usize::from(first) & max;
        if value < max {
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

/// Shorter Huffman codes come first: `n` bits are a complete code if they are less than the number
/// at index `n` (HPACK, appendix B). No authority has characters with longer codes.
const HUFFMAN_CODE_LIMITS: [u16; 16] =
    [0, 0, 0, 0, 0, 0xa, 0x2e, 0x7c, 0xfe, 0, 0x3fd, 0x7fd, 0xffc, 0x1ffe, 0x3ffe, 0x7fff];

/// Replaces the characters that an authority cannot contain.
#[derive(Default)]
struct AuthorityRepair {
    /// Whether a character was replaced. This is a path then, and a colon is not followed by a port.
    is_path: bool,
    /// The Huffman code that is being read, and how many bits of it there are.
    code: u16,
    code_len: usize,
}

impl AuthorityRepair {
    fn repair_plain_byte(&mut self, byte: u8) -> u8 {
        let allowed: &[u8] = if self.is_path { b"-._" } else { b"-._~!$&'()*+,;=:@[]" };
        if byte.is_ascii_alphanumeric() || allowed.contains(&byte) {
            return byte;
        }
        self.is_path = true;
        b'-'
    }

    /// Sets a bit in the code of a character, which turns it into another one of the same length.
    fn repair_huffman_byte(&mut self, mut byte: u8) -> u8 {
        for bit in (0..8).rev().map(|shift| 1 << shift) {
            let sets_bit = match (self.code_len, self.code) {
                // 010100 and 010101, space and `%`, become 010110 and 010111, `-` and `.`.
                (4, 0b0101) => true,
                // 011000, `/`, becomes 011001, `3`.
                (5, 0b01100) => true,
                // 1011100, `:`, becomes 1011101, `B`.
                (6, 0b101110) => self.is_path,
                _ => false,
            };
            if sets_bit && byte & bit == 0 {
                byte |= bit;
                self.is_path = true;
            }
            self.code = self.code << 1 | u16::from(byte & bit != 0);
            self.code_len += 1;
            if HUFFMAN_CODE_LIMITS.get(self.code_len).is_some_and(|end| self.code < *end) {
                (self.code, self.code_len) = (0, 0);
            }
        }
        byte
    }
}
