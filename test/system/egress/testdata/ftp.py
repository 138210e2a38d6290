"""A passive FTP server on every address, and a forward proxy on port 3128.

Each address stands for another server. The data ports are always open, so a transfer fails if its data connection
reaches another address than its control connection.
"""
import hashlib, itertools, queue, socket, threading

DATA_PORTS = [50000, 50042, 50097, 50100]
OUTSIDE = 50101
ports, waiting, uploads = itertools.cycle(DATA_PORTS), {}, {}


def serve(port, handle):
    listener = socket.create_server(("", port))
    def accept():
        while True:
            threading.Thread(target=handle, args=(listener.accept()[0],), daemon=True).start()
    threading.Thread(target=accept).start()


def data(conn):
    session = waiting.pop(conn.getsockname() + conn.getpeername()[:1], None)
    if session:
        return session.put(conn)
    with conn:
        conn.sendall(b"no session\n")
        conn.recv(1)


def control(conn):
    address, peer, session = conn.getsockname()[0], conn.getpeername()[0], queue.Queue()
    say = lambda text: conn.sendall(text.encode() + b"\r\n")
    say("220 ready")
    for line in conn.makefile():
        verb, _, name = line.strip().partition(" ")
        if verb in ("EPSV", "PASV"):
            port = next(ports)
            waiting[address, port, peer] = session
            say(f"229 (|||{port}|)" if verb == "EPSV" else f"227 ({address.replace('.', ',')},{port >> 8},{port & 255})")
        elif verb in ("RETR", "STOR"):
            say("150 opening")
            with session.get(timeout=30) as transfer:
                if verb == "STOR":
                    uploads[name] = hashlib.sha256(transfer.makefile("rb").read()).hexdigest()
                elif name == "large":
                    transfer.sendall(bytes(8_000_000))
                else:
                    transfer.sendall(uploads.get(name, f"file at {address} for {peer}").encode())
            say("226 done")
        elif verb == "QUIT":
            return say("221 bye")
        else:
            say({"USER": "230 welcome", "PWD": '257 "/"', "TYPE": "200 ok"}.get(verb, "502 unknown"))


def tunnel(client):
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += client.recv(1)
    host, _, port = head.split()[1].decode().rpartition(":")
    server = socket.create_connection((host, int(port)), source_address=("10.0.0.53", 0))
    client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
    def copy(source, to):
        while chunk := source.recv(1 << 16):
            to.sendall(chunk)
        to.shutdown(socket.SHUT_WR)
    threading.Thread(target=copy, args=(server, client), daemon=True).start()
    copy(client, server)


serve(21, control)
serve(3128, tunnel)
for number in DATA_PORTS + [OUTSIDE]:
    serve(number, data)
