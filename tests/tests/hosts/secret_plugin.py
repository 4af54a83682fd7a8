"""A provider of secrets for Docker: the secret is the question, so a task shows what its plugin was told."""
import base64, http.server, json, os, signal, socketserver


class Provider(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        asked = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/Plugin.Activate":
            answer = {"Implements": ["secretprovider"]}
        elif json.loads(asked)["SecretName"] == "sealed":
            answer = {"Err": "the vault is sealed"}
        else:
            answer = {"Value": base64.b64encode(asked).decode(), "DoNotReuse": True}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_):
        pass


# The first process of a container ignores what it does not handle.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
socketserver.UnixStreamServer("/run/docker/plugins/echo.sock", Provider).serve_forever()
