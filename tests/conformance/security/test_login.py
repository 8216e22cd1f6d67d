"""The login of the Web UI: with a certified OpenID provider, and with one that misbehaves."""

import base64
import http.cookiejar
import json
import pathlib
import time
import urllib.request
from urllib.parse import parse_qsl, urlencode, urljoin, urlsplit

import pytest
from harness import node as nodejs
from harness.cluster import free_address, until

from . import equal
from .issuer import NEW_KEY
from .site import DENIED

PROVIDER = pathlib.Path(__file__).parent / "provider"
SECRET = "a+b/c=%41:d"


class Browser(urllib.request.OpenerDirector):
    """Keeps cookies, and follows no redirect."""

    def __init__(self, site):
        super().__init__()
        self.base, self.jar = f"https://{site.nodes[0].ui}", http.cookiejar.CookieJar()
        self.add_handler(urllib.request.HTTPHandler())
        self.add_handler(urllib.request.HTTPSHandler(context=site.caller().context))
        self.add_handler(urllib.request.HTTPCookieProcessor(self.jar))

    def go(self, url, **form):
        with self.open(urljoin(self.base, url), urlencode(form).encode() or None, 60) as response:
            self.location = urljoin(response.url, response.headers["location"])
            self.text = response.read().decode()
            return response.status

    def cookie(self, name):
        return next((it for it in self.jar if it.name == name), None)

    def user(self):
        return json.loads(base64.b64decode(self.cookie("user0").value))

    def begin(self):
        equal(self.go("/auth/sso?returnUrl=/namespaces"), 303, self.text)
        return dict(parse_qsl(urlsplit(self.location).query))

    def log_in(self):
        self.begin()
        for prompt in ("login", "consent"):
            equal(self.go(self.location), 303, self.text)
            equal(self.go(self.location, prompt=prompt, login="ann"), 303, self.text)
        self.go(self.location)
        return self.go(self.location)


def start(site, **variables):
    """Starts or restarts the node with these variables of the login, and returns a new browser."""
    node = site.nodes[0]
    variables |= {"ENABLED": "true", "CALLBACK_URL": f"https://{node.ui}/auth/sso/callback"}
    node.env |= {f"TEMPORAL_AUTH_{name}": value for name, value in variables.items()}
    if len(site.nodes) > 1:
        site.open(1)
    else:
        node.kill()
        node.start()
        node.until_ready()
    return Browser(site)


@pytest.mark.own_cluster
def test_login_with_a_certified_provider(site):
    if reason := nodejs.missing():
        pytest.skip(reason)
    address, browser = free_address(), Browser(site)
    url, callback = f"http://{address}", f"{browser.base}/auth/sso/callback"
    site.spawn("provider", "node", PROVIDER / "main.js", address, SECRET, callback, env=nodejs.ensure(PROVIDER))
    issuers = (
        f"{{issuer='{url}', keys='{url}/jwks', audience='everlog'}}",
        f"{{issuer='{site.issuer.url}', keys='{site.issuer.url}/keys', audience=['a', 'b'], audience_claim='azp'}}",
    )
    site.nodes[0].settings.append(f"auth.jwt=[{','.join(issuers)}]")
    until(lambda: browser.go(f"{url}/jwks"), 200, "the provider")

    for client, secret in (("client_secret_basic", SECRET), ("client_secret_post", SECRET), ("none", "")):
        browser = start(site, PROVIDER_URL=url, CLIENT_ID=client, CLIENT_SECRET=secret)
        equal((browser.log_in(), browser.location), (303, f"{browser.base}/namespaces"), browser.text)
        first = browser.user()
        equal(browser.go("/auth/refresh"), 200, browser.text)
        assert first["AccessToken"] != browser.user()["AccessToken"]
        for user in (first, browser.user()):
            equal((user["Name"], site.caller(user["AccessToken"]).code()), ("ANN", "Ok"), client)
        stolen = browser.cookie("refresh")
        equal((browser.go("/auth/logout"), browser.cookie("refresh")), (303, None))
        browser.jar.set_cookie(stolen)
        assert browser.go("/auth/refresh") == 401 and "invalid_grant" in browser.text, browser.text

    browser.go(f"{url}/token", grant_type="client_credentials", client_id="client_secret_post", client_secret=SECRET)
    equal(site.caller(json.loads(browser.text)["access_token"]).code(), "Ok", "the token of a machine")
    # Each issuer has its own keys and audiences.
    equal(site.holder("default:read", azp="b").code(), "Ok")
    for wrong in ({"aud": "b"}, {"azp": "everlog"}, {"azp": "b", "iss": url}):
        equal(site.holder("default:read", **wrong).code(), DENIED.code, wrong)


@pytest.mark.own_cluster
def test_login_checks_its_provider(site):
    issuer = site.issuer
    browser = start(site, PROVIDER_URL=issuer.url, CLIENT_ID="ui", CLIENT_SECRET=SECRET)

    def finish(query="code=c", **claims):
        asked = browser.begin()
        id_token = issuer.token(**{"aud": "ui", "iat": int(time.time()), "nonce": asked["nonce"]} | claims)
        issuer.grant = {"access_token": "opaque", "id_token": id_token, "refresh_token": "r", "expires_in": "60"}
        return browser.go(f"/auth/sso/callback?{query}&state={asked['state']}")

    def rejected(status, why):
        assert status == 401 and why in browser.text and not browser.cookie("user0"), (status, why, browser.text)

    issuer.overrides, begun = {"issuer": "https://elsewhere.example"}, time.monotonic()
    for _ in range(10):
        rejected(browser.go("/auth/sso"), "elsewhere.example")
    assert issuer.requests["/.well-known/openid-configuration"] <= 1 + (time.monotonic() - begun) / 2
    issuer.overrides = {}
    until(lambda: browser.go("/auth/sso"), 303, "another discovery")

    rejected(finish("code=c&state=foreign"), "this browser")
    rejected(finish("error=access_denied&error_description=no+entry"), "access_denied: no entry")
    rejected(finish(), "invalid_client")
    issuer.secret = SECRET
    wrong = [{"iss": "https://x"}, {"aud": "x"}, {"azp": "x"}, {"nonce": "x"}, {"nonce": None}, {"exp": 1}]
    for claims in (*wrong, {"key": NEW_KEY["ES256"]()}):
        rejected(finish(**claims), "invalid ID token")
    equal(finish(aud=["api", "ui"], azp="ui"), 303, browser.text)

    # Invented codes reach the provider at a limited rate, and leave sessions alone. Invented sessions never reach it.
    issuer.secret, before, begun = "", issuer.requests["/token"], time.monotonic()
    state = browser.begin()["state"]
    statuses = [browser.go(f"/auth/sso/callback?code=c&state={state}") for _ in range(50)]
    admitted = len(statuses) - statuses.count(429)
    assert admitted <= 30 + 2 * (time.monotonic() - begun), statuses
    equal(issuer.requests["/token"] - before, 2 * admitted)
    issuer.secret = SECRET
    equal(browser.go("/auth/refresh"), 200, browser.text)
    cookie, before = browser.cookie("refresh"), issuer.requests["/token"]
    cookie.value = cookie.value[:-8] + "A" * 8
    equal((browser.go("/auth/refresh"), issuer.requests["/token"]), (401, before))

    # Without keys an ID token cannot be verified, so it is not used.
    issuer.overrides = {"jwks_uri": None}
    browser = start(site)
    equal((finish(name="Eve"), browser.user()["IDToken"], browser.user()["Name"]), (303, "", None))
