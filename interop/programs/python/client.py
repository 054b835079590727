"""Calls a method on a Unix socket, dialling in one of the ways that Python programs use.

Arguments and output are described in interop/local/clients.py.
"""

import sys

import grpc

way, socket, method, calls = sys.argv[1:]
target = ("unix:" if way == "unix:/" else "unix://") + socket
options = [("grpc.default_authority", "localhost")] if way == "grpc.default_authority" else []
answered, code, text = 0, 0, ""
with grpc.insecure_channel(target, options) as channel:
    # Without serializers, messages are bytes.
    call = channel.unary_unary(method)
    try:
        while answered < int(calls):
            metadata = [(f"x-interop-{answered % 50}", f"{answered}/" * (answered % 80))]
            text = call(b"", metadata=metadata, timeout=5).hex()
            answered += 1
    except grpc.RpcError as error:
        code, text = error.code().value[0], error.details()
print(grpc.__version__, answered, code, text, sep="\t")
