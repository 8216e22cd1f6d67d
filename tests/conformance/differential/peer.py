"""An external Nexus server over HTTP, with responses that the script provides."""

import http.server
import json
import queue
import re
import threading
import urllib.parse

from harness import wire

from .case import WAIT_SECONDS_MAX

# Headers of the transport or of the HTTP client.
UNCOMPARED = {"accept", "accept-encoding", "content-length", "date", "host", "user-agent", "transfer-encoding"}
UNCOMPARED |= {"content-security-policy"}  # Only Everlog sends it, and only browsers read it.
# Tokens, times, what is left of a timeout, and a URL with an escaped address in it.
OPAQUE = re.compile(".*(callback-token|-timeout|-time|referer)")


class Peer(http.server.ThreadingHTTPServer):
    """Serves the given responses (status, headers, body) in order, and then repeats the last one."""

    def __init__(self, t, *answers):
        super().__init__(("127.0.0.1", 0), Handler)
        self.t, self.answers, self.requests = t, list(answers), queue.Queue()
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def called(self):
        """Waits for the next request, records it, and returns its query and headers."""
        path, headers, body = self.requests.get(timeout=WAIT_SECONDS_MAX * self.t.timeout_scale)
        record(self.t, f"the peer gets {urllib.parse.unquote(path)}", headers, body)
        return dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(path).query)), headers


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        asked = self.rfile.read(int(self.headers["content-length"] or 0))
        while self.headers["transfer-encoding"]:
            size = int(self.rfile.readline(), 16)
            asked += self.rfile.read(size + 2)[:-2]
            if not size:
                break
        answers = self.server.answers
        status, headers, body = answers.pop(0) if len(answers) > 1 else answers[0]
        headers, body = with_type(headers, body)
        self.server.requests.put((self.path, self.headers, asked))
        self.send_response(status)
        for name, value in {**headers, "content-length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    # After a redirect.
    do_GET = do_POST

    def log_message(self, *_):
        pass


def with_type(headers, body):
    """A body that is not bytes is JSON."""
    if isinstance(body, bytes):
        return dict(headers), body
    return {"content-type": "application/json", **dict(headers)}, json.dumps(body).encode()


def post(t, path, body=b"", headers=()):
    """Sends a request to the server under test. Returns a function that records the answer."""
    headers, body = with_type(headers, body)
    status, answered, text = wire.over_http(next(t.connection.http), "POST", path, body, headers)
    return lambda: record(t, f"the peer receives {status}", answered, text)


def record(t, heading, headers, body):
    named = sorted((name.lower(), value) for name, value in headers.items() if name.lower() not in UNCOMPARED)
    lines = [f"{name}: {'<opaque>' if OPAQUE.fullmatch(name) else value}" for name, value in named]
    try:
        lines += json.dumps(json.loads(body), indent=1, sort_keys=True).splitlines()
    except ValueError:
        lines.append(repr(body))
    t.record(t.renderer.text(heading), [t.renderer.text(line) for line in lines])
