"""A server, and clients that keep one connection open.

serve NAME                  answers each line on port 5432 with NAME. Port 8080 has /events, /socket and, elsewhere, NAME.
hold KIND HOST PORT FILE    prints the content of FILE whenever it changes, once the connection has proved to work, and
                            prints "closed" when it ends. The KIND is busy, idle, events or websocket, which is also idle.
"""
import base64, hashlib, http.server, pathlib, select, socket, socketserver, sys, threading, time

class Lines(socketserver.StreamRequestHandler):
    def handle(self):
        for _ in self.rfile:
            self.wfile.write(f"{sys.argv[2]}\n".encode())

class Site(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.close_connection = True
        if self.path == "/socket":
            accept = hashlib.sha1(f"{self.headers['sec-websocket-key']}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()
            self.wfile.write(b"HTTP/1.1 101 OK\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-accept: %s\r\n\r\n" % base64.b64encode(accept))
            return Lines.handle(self)
        self.wfile.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n" + sys.argv[2].encode())
        while self.path == "/events":
            self.wfile.write(f"\nat {time.monotonic()}\n".encode())
            time.sleep(0.2)

def hold(kind, host, port, file):
    c = socket.create_connection((host, int(port)))
    lines = c.makefile("rb")
    def read():
        if not (line := lines.readline()) or line == b"0\r\n":
            raise EOFError
        return line
    def exchange():
        start = time.monotonic()
        if kind == "events":
            while not (line := read()).startswith(b"at ") or float(line[3:]) < start:
                pass
        else:
            c.sendall(b"hello\n")
            read()
    if kind in ("events", "websocket"):
        upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        path, headers, status = ("/events", "", b"200") if kind == "events" else ("/socket", upgrade, b"101")
        c.sendall(f"GET {path} HTTP/1.1\r\nhost: {host}:{port}\r\n{headers}\r\n".encode())
        assert (line := read()).split()[1] == status, line
        while read().strip():
            pass
    printed = None
    while True:
        wanted = pathlib.Path(file).read_text().strip()
        if wanted != printed or kind in ("busy", "events"):
            exchange()
        elif select.select([c], [], [], 0)[0]:
            read()
        if wanted != printed:
            print(printed := wanted, flush=True)
        time.sleep(0.2)

if sys.argv[1] == "serve":
    threading.Thread(target=socketserver.ThreadingTCPServer(("", 5432), Lines).serve_forever).start()
    http.server.ThreadingHTTPServer(("", 8080), Site).serve_forever()
try:
    hold(*sys.argv[2:])
except (EOFError, OSError):
    print("closed")
