"""A Django site keeps its active sessions while a crawler fills its cache several times over.

Arguments: the bound of database 0 in MiB, and the Redis addresses of the nodes.

The sessions expire before any page does, and are only read after the login. So only their use can keep them.
"""

import sys

import balancer
import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path
from workers import TIMEOUT

PAGE_BYTES = 8000
PAGES_THAT_FIT = (int(sys.argv[1]) << 20) // PAGE_BYTES

# In a round, the crawler replaces a tenth of the cache, one user logs in, and every user visits.
ROUNDS = 50
ROUND_PAGES = PAGES_THAT_FIT // 10

settings.configure(
    SECRET_KEY="for this test only",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    CACHES={
        "default": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": f"redis://{balancer.start(sys.argv[2:])}/0",
            # Each request goes to the next node.
            "OPTIONS": {"SOCKET_TIMEOUT": TIMEOUT, "CLOSE_CONNECTION": True},
        }
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    SESSION_COOKIE_AGE=3600,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
)
django.setup()


def log_in(request: HttpRequest, user: str) -> HttpResponse:
    # As in django.contrib.auth.login. A session that is never written after its creation would be kept as a lock.
    request.session.cycle_key()
    request.session["user"] = user
    return HttpResponse()


def account(request: HttpRequest) -> HttpResponse:
    return HttpResponse(request.session.get("user", "anonymous"))


def page(request: HttpRequest, number: int) -> HttpResponse:
    text = cache.get(f"page:{number}")
    if text is None:
        text = str(number).ljust(PAGE_BYTES)
        cache.set(f"page:{number}", text, timeout=86400)
    return HttpResponse(text)


urlpatterns = [path("login/<user>", log_in), path("account", account), path("pages/<int:number>", page)]

crawler = Client()
browsers: dict[str, Client] = {}
for turn in range(ROUNDS):
    browsers[f"user-{turn}"] = Client()
    browsers[f"user-{turn}"].post(f"/login/user-{turn}")
    for number in range(turn * ROUND_PAGES, (turn + 1) * ROUND_PAGES):
        assert int(crawler.get(f"/pages/{number}").content) == number
    logged_out = [user for user, browser in browsers.items() if browser.get("/account").content.decode() != user]
    assert not logged_out, f"round {turn} evicted the sessions of {logged_out}"

kept = len(cache.keys("page:*"))
assert PAGES_THAT_FIT / 2 < kept <= PAGES_THAT_FIT, f"the cache holds {kept} pages, where {PAGES_THAT_FIT} fit"
print(f"all {ROUNDS} sessions and {kept} of {ROUNDS * ROUND_PAGES} pages are kept")
