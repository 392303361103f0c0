"""A Django site with the stock Redis cache and cache sessions, visited while the test kills a node.

Argument: the Redis address of a node that survives. It prints a line when the kill may come, and ends soon after its
input does.
"""

import select
import sys

import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path

settings.configure(
    SECRET_KEY="for this test only",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://{sys.argv[1]}"}
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
)
django.setup()


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    cache.add("hits", 0)
    return HttpResponse(f"{request.session['visits']} {cache.incr('hits')}")


urlpatterns = [path("", visit)]

cache.clear()
cache.set_many({"a": 1, "b": [2]}, timeout=300)
assert cache.get_or_set("c", "three") == "three" and cache.touch("c", None) and cache.has_key("c")

browser, visits, visits_after_kill = Client(), 0, 0
while visits_after_kill < 10:
    visits += 1
    assert browser.get("/").content.decode() == f"{visits} {visits}"
    if visits == 10:
        print("serving", flush=True)
    visits_after_kill += visits >= 10 and bool(select.select([sys.stdin], [], [], 0)[0])

assert cache.get_many(["a", "b", "c", "d"]) == {"a": 1, "b": [2], "c": "three"}
cache.delete_many(["a", "b"])
assert cache.get("a") is None
