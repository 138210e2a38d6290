"""Applications for restarts.sh.

load.py serve
    Responds to POST requests on port 8080. Proxies do not repeat a POST, so every failure reaches the caller.
load.py call ADDRESS
    Calls the service by name and by address until SIGTERM. Prints each failure, and then the number of calls of each kind.
"""
import http.client
import http.server
import signal
import socket
import sys
import threading
import time


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        time.sleep(0.02)  # keeps a request in progress at most times
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def serve():
    http.server.ThreadingHTTPServer.request_queue_size = 128
    http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()


def post(host, keep_alive):
    connection = http.client.HTTPConnection(host, 80, timeout=60)

    def once():
        try:
            connection.request("POST", "/", b"order")
            response = connection.getresponse()
            body = response.read()
        except Exception:
            connection.close()
            raise
        if not keep_alive:
            connection.close()
        if response.status != 200:
            raise OSError(f"{response.status} {body}")

    return once


def open_session(host):
    def once():  # PostgreSQL responds to a request for TLS with one byte
        with socket.create_connection((host, 5432), timeout=60) as s:
            s.sendall(bytes.fromhex("0000000804d2162f"))
            if s.recv(1) != b"N":
                raise OSError("no response from PostgreSQL")

    return once


def call(address):
    kinds = {
        "http-by-name": post("db.shop.mesh", False),
        "http-by-address": post(address, False),
        "http-keep-alive": post("db.shop.mesh", True),
        "tcp-by-name": open_session("db.shop.mesh"),
        "tcp-by-address": open_session(address),
    }
    stop, passed = threading.Event(), dict.fromkeys(kinds, 0)
    signal.signal(signal.SIGTERM, lambda *_: stop.set())

    def repeat(kind):
        while not stop.wait(0.05):
            try:
                kinds[kind]()
                passed[kind] += 1
            except Exception as e:
                print("failed", time.strftime("%T"), kind, repr(e), flush=True)

    threads = [threading.Thread(target=repeat, args=[kind]) for kind in kinds]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    for kind, n in passed.items():
        print("passed", kind, n)


{"serve": serve, "call": call}[sys.argv[1]](*sys.argv[2:])
