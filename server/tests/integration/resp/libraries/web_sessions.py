"""Signs a visitor in and out with Django's cache sessions and with Flask-Session.

Arguments: the URLs of three nodes. Each Flask request goes to another node.
"""

import sys
from datetime import timedelta

import django
import flask
import redis
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from flask_session import Session

URLS = sys.argv[1:]
direct = redis.Redis.from_url(URLS[1])


def django_sessions() -> None:
    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URLS[0]}
    settings.configure(SECRET_KEY="for this test only", CACHES={"default": backend})
    django.setup()
    session = SessionStore()
    session["user"] = "ada"
    session.create()
    again = SessionStore(session.session_key)
    assert again["user"] == "ada"
    again.cycle_key()
    assert not again.exists(session.session_key)
    assert cache.touch(again.cache_key, 7_200) and 3_600 < direct.ttl(cache.make_key(again.cache_key)) <= 7_200
    key = again.session_key
    again.flush()
    assert "user" not in SessionStore(key)


def flask_site(url: str) -> flask.Flask:
    site = flask.Flask(__name__)
    site.config.update(
        SESSION_TYPE="redis", SESSION_REDIS=redis.Redis.from_url(url), PERMANENT_SESSION_LIFETIME=timedelta(hours=1)
    )
    Session(site)

    @site.get("/")
    def visit() -> str:
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    @site.get("/leave")
    def leave() -> str:
        flask.session.clear()
        return ""

    return site


def flask_sessions() -> None:
    browsers = [flask_site(url).test_client() for url in URLS]
    assert browsers[0].get("/").text == "1"
    cookie = browsers[0].get_cookie("session")
    assert cookie is not None
    for visits, browser in enumerate(browsers[1:], 2):
        browser.set_cookie("session", cookie.value)
        assert browser.get("/").text == str(visits)
    assert 0 < direct.ttl(f"session:{cookie.value}") <= 3_600
    browsers[0].get("/leave")
    assert not direct.exists(f"session:{cookie.value}")


django_sessions()
flask_sessions()
