"""Reads the `:authority` that a gRPC client sends."""

import socket
import subprocess
import tempfile
from itertools import islice
from urllib.parse import quote

HEADERS, PADDED, PRIORITY = 1, 0x08, 0x20
EMPTY_SETTINGS = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


def observe(command):
    """Runs a client until it has sent a request. The socket's folder is called `path` in the result."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        path = f"{folder}/csi.sock"
        listener.settimeout(30)
        listener.bind(path)
        listener.listen()
        client = subprocess.Popen(
            [*command, path, "/csi.v1.Identity/Probe", "1"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            connection, _ = listener.accept()
            with connection, connection.makefile("rb") as stream:
                connection.settimeout(30)
                connection.sendall(EMPTY_SETTINGS)
                authority = decode(read_header_block(stream))
        finally:
            client.kill()
            client.wait()
    return authority.replace(folder[1:], "path").replace(quote(folder[1:], safe=""), "path")


def read_header_block(stream):
    stream.read(len("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
    while True:
        head = stream.read(9)
        payload, kind, flags = stream.read(int.from_bytes(head[:3], "big")), head[3], head[4]
        if kind == HEADERS:
            if flags & PADDED:
                payload = payload[1 : len(payload) - payload[0]]
            return payload[5:] if flags & PRIORITY else payload


def decode(block):
    """Finds `:authority` among the fields of a first header block (RFC 7541, section 6)."""
    block = iter(block)
    for first in block:
        if first & 0x80:  # an indexed field
            integer(first, 7, block)
        elif first & 0xE0 == 0x20:  # a new size of the table
            integer(first, 5, block)
        else:
            name = integer(first, 6 if first & 0x40 else 4, block) or string(block)
            value = string(block)
            if name in (1, ":authority"):
                return value
    return ""


def integer(first, bits, block):
    value, shift = first & (1 << bits) - 1, 0
    if value == (1 << bits) - 1:
        for byte in block:
            value, shift = value + ((byte & 0x7F) << shift), shift + 7
            if byte < 0x80:
                break
    return value


def string(block):
    first = next(block)
    text = bytes(islice(block, integer(first, 7, block)))
    if first < 0x80:
        return text.decode()
    decoded, code = "", ""
    for bit in "".join(f"{byte:08b}" for byte in text):
        code += bit
        if code in HUFFMAN:
            decoded, code = decoded + HUFFMAN[code], ""
    return decoded


def huffman_codes():
    """The codes of up to 8 bits, enough for a path. Those of one length are consecutive (RFC 7541, appendix B)."""
    symbols = {5: "012aceiost", 6: " %-./3456789=A_bdfghlmnpru", 7: ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", 8: "&*,;XZ"}
    codes, code = {}, 0
    for length, those in symbols.items():
        for symbol in those:
            codes[f"{code:0{length}b}"] = symbol
            code += 1
        code <<= 1
    return codes


HUFFMAN = huffman_codes()
