"""Usage: etcd_writer.py ADDRESS. Writes numbered keys to one etcd member until the file "stop" exists.

The program prints each acknowledged key. It uses a single connection and never retries, so any failure ends it.
"""
import base64, http.client, itertools, json, os, sys, time

member = sys.argv[1]
connection = http.client.HTTPConnection(member, 2379, timeout=120)
connection.connect()
connection.auto_open = False
for number in itertools.count():
    if os.path.exists("stop"):
        break
    key = f"load/{member}/{number}"
    connection.request("POST", "/v3/kv/put", json.dumps({"key": base64.b64encode(key.encode()).decode()}))
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        sys.exit(f"{key}: {response.status} {body}")
    print(key, flush=True)
    time.sleep(0.05)
