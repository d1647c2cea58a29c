"""What a socket alone costs: a Python process that sends its working set or receives into it, with or without TLS."""

import contextlib
import itertools
import multiprocessing
import socket
import ssl


def receive(sock, view):
    while view:
        count = sock.recv_into(view)
        if not count:
            raise ConnectionResetError
        view = view[count:]


class RawSocket:
    """It forks, so start it before anything that has threads or pipes."""

    def __init__(self, stack: contextlib.ExitStack, certificate=None):
        self.stack, self.certificate = stack, certificate

    def start(self, buffers, batches):
        """The working set is `batches` copies of the buffers."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            server = multiprocessing.get_context("fork").Process(target=self.serve, args=(listener, buffers, batches))
            server.start()
            self.stack.callback(server.join)
            self.stack.callback(server.kill)
            self.socket = socket.create_connection(listener.getsockname())
        self.pids = [server.pid]
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.certificate:
            self.socket = ssl.create_default_context(cafile=self.certificate[0]).wrap_socket(self.socket, server_hostname="127.0.0.1")

    def serve(self, listener, buffers, batches):
        blocks = itertools.cycle([memoryview(bytearray(buffer)) for _ in range(batches) for buffer in buffers])
        sock, _ = listener.accept()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*self.certificate)
            sock = context.wrap_socket(sock, server_side=True)
        while command := sock.recv(1):
            for block in itertools.islice(blocks, len(buffers)):
                if command == b"r":
                    sock.sendall(block)
                else:
                    receive(sock, block)
            sock.sendall(b".")

    def read(self, buffers):
        self.socket.sendall(b"r")
        for buffer in buffers:
            receive(self.socket, buffer)
        assert self.socket.recv(1) == b"."
        return len(buffers)

    def write(self, buffers):
        self.socket.sendall(b"w")
        for buffer in buffers:
            self.socket.sendall(buffer)
        assert self.socket.recv(1) == b"."
        return len(buffers)
