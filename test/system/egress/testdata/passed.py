"""A TCP server that names each caller's address, and the clients for it. See passed.sh."""
import concurrent.futures
import errno
import http.server
import socket
import sys
import threading
import time


class Page(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'

    def do_GET(self) -> None:
        body = f'from {self.client_address[0]}\n'.encode()
        self.send_response(200)
        self.send_header('Content-Length', str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def answer(connection: socket.socket) -> None:
    while connection.recv(99):
        connection.sendall(connection.getpeername()[0].removeprefix('::ffff:').encode())


def serve(*ports: str) -> None:
    def accept(listener: socket.socket) -> None:
        while True:
            connection, _ = listener.accept()
            print('accepted', connection.getsockname()[1], flush=True)
            threading.Thread(target=answer, args=(connection,)).start()

    for port in ports:
        listener = socket.create_server(('::', int(port)), family=socket.AF_INET6, dualstack_ipv6=True)
        threading.Thread(target=accept, args=(listener,)).start()
    http.server.ThreadingHTTPServer(('0.0.0.0', 80), Page).serve_forever()


def ask(connection: socket.socket) -> str:
    connection.sendall(b'who am I?')
    return connection.recv(99).decode()


def call(host: str, port: str, *sources: str) -> None:
    """Calls from all sources at once, and prints what the server saw or why a connect failed."""
    def one(source: str) -> str:
        try:
            with socket.create_connection((host, int(port)), 60, (source, 0)) as connection:
                return ask(connection)
        except OSError as error:
            return errno.errorcode[error.errno or 0]

    with concurrent.futures.ThreadPoolExecutor(32) as pool:
        print(*pool.map(one, sources or ['']))


def idle(host: str, port: str, seconds: str) -> None:
    """Makes two calls on a connection that sends keepalives during the pause between them."""
    connection = socket.create_connection((host, int(port)), 60)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL:
        connection.setsockopt(socket.IPPROTO_TCP, option, 3)
    print('first', ask(connection), flush=True)
    time.sleep(int(seconds))
    print('second', ask(connection))


globals()[sys.argv[1]](*sys.argv[2:])
