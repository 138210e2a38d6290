"""Holds silent TCP connections for direct.sh. Each end appends what it notices to the file NAME.events.

serve PORT                          echoes on both IP families
serve-once PORT                     closes its listener after the first connection
hold NAME HOST PORT [SOURCE_PORT]   sends a probe only on SIGUSR1
flush-tracking                      does the same as "conntrack -F"
"""
import signal, socket, struct, sys, threading


def note(name, event):
    with open(f"events/{name}.events", "a") as f:
        print(event, file=f)


def drain(conn, on_data):
    try:
        while data := conn.recv(99):
            on_data(data)
    except OSError:
        pass


def echo(conn):
    name = conn.recv(99).decode(errors="replace")
    if name.replace("-", "").isalnum():
        note(name, "accepted")
        drain(conn, conn.sendall)
        note(name, "server-ended")


if sys.argv[1] == "hold":
    name, host, port, *source = sys.argv[2:]
    conn = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    if source:
        conn.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        conn.bind(("", int(source[0])))
    signal.signal(signal.SIGUSR1, lambda *_: conn.sendall(b"probe"))
    conn.connect((host, int(port)))
    conn.sendall(name.encode())
    drain(conn, lambda _: note(name, "echo"))
    note(name, "client-ended")
elif sys.argv[1] == "flush-tracking":
    netfilter, delete, request_and_ack = 12, 0x102, 5
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, netfilter)
    kernel.send(struct.pack("IHHIII", 20, delete, request_and_ack, 1, 0, 0))
    sys.exit(struct.unpack_from("i", kernel.recv(99), 16)[0])
else:
    listener = socket.create_server(("::", int(sys.argv[2])), family=socket.AF_INET6, dualstack_ipv6=True, reuse_port=True)
    while True:
        threading.Thread(target=echo, args=(listener.accept()[0],)).start()
        if sys.argv[1] == "serve-once":
            listener.close()
            break
