"""An HTTPS server on port 8444 that requires an API key. It serves the directory "www", which holds an npm registry, a
Python package index and a Git repository, and it responds to OpenAI's chat requests."""
import functools
import http.server
import json
import ssl


class Handler(http.server.SimpleHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'

    def parse_request(self):
        if not super().parse_request():
            return False
        with open('registry.key') as key:
            if self.headers.get_all('Authorization') == ['Bearer ' + key.read().strip()]:
                return True
        self.send_error(401)
        return False

    def do_POST(self):
        question = json.loads(self.rfile.read(int(self.headers['Content-Length'])))['messages'][0]['content']
        self.send_response(200)
        self.send_header('Content-Type', 'text/event-stream')
        self.send_header('Connection', 'close')
        self.end_headers()
        for word in 'you said ', question:
            self.wfile.write(f"data: {json.dumps({'choices': [{'index': 0, 'delta': {'content': word}}]})}\n\n".encode())
        self.wfile.write(b'data: [DONE]\n\n')


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain('server.pem', 'server.key')
server = http.server.ThreadingHTTPServer(('0.0.0.0', 8444), functools.partial(Handler, directory='www'))
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
