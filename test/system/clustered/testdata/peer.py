"""A TCP server and its clients.

serve NAME PORT         answers each line with NAME, and logs each connection. SIGUSR1 closes only the listening socket.
call PORT HOST...       like libpq, tries the next host only if the connect fails, and prints what happened at each host
session PORT HOST FILE  exchanges a line, and another one when FILE exists. With the FILE "-", it only waits for data,
                        and sends frequent keepalives.
"""
import os, signal, socket, sys, threading, time

def exchange(c):
    try:
        c.sendall(b"hello\n")
        reply = c.recv(99)
        return reply.decode() if reply.isalnum() else "closed"  # a proxy may send a TLS alert first
    except OSError:
        return "closed"

mode, args = sys.argv[1], sys.argv[2:]
if mode == "serve":
    def answer(c):
        while c.recv(99):
            c.sendall(args[0].encode())
    def shut(*_):
        listener.close()
        time.sleep(3600)
    signal.signal(signal.SIGUSR1, shut)
    listener = socket.create_server(("::", int(args[1])), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        c = listener.accept()[0]
        print("accepted", flush=True)
        threading.Thread(target=answer, args=(c,), daemon=True).start()
elif mode == "call":
    results = []
    for host in args[1:]:
        try:
            c = socket.create_connection((host, int(args[0])), 30)
        except OSError:
            results.append("failed")
            continue
        results.append(exchange(c))
        break
    print(*results)
else:
    c = socket.create_connection((args[1], int(args[0])))
    if args[2] == "-":
        c.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
        c.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        c.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    print(exchange(c), flush=True)
    while args[2] != "-" and not os.path.exists(args[2]):
        time.sleep(0.05)
    if args[2] != "-":
        print("then", exchange(c))
    else:
        try:
            c.recv(99)
        finally:
            print("then closed")
