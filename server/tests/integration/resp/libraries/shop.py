"""A Django site whose orders are rate limited, and fulfilled by Celery tasks that take locks.

SHOP_ADDRESS is the address of the balancer. The tasks leave their evidence in files of SHOP_DIRECTORY, so that it does
not depend on the store under test.
"""

import fcntl
import os
import time
from pathlib import Path

import django
import limits
import redis
from celery_app import make_app
from django.conf import settings
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.urls import path
from kombu.exceptions import OperationalError

TIMEOUT = 15
BROKER_URL = f"redis://{os.environ['SHOP_ADDRESS']}/0"
CACHE_URL = f"redis://{os.environ['SHOP_ADDRESS']}/1"
DIRECTORY = Path(os.environ["SHOP_DIRECTORY"])
ORDERS_PER_CUSTOMER = limits.parse("10 per day")

settings.configure(
    SECRET_KEY="for this test only",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    CACHES={
        "default": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": CACHE_URL,
            "OPTIONS": {"SOCKET_TIMEOUT": TIMEOUT},
        }
    },
)
django.setup()

app = make_app("shop", BROKER_URL, TIMEOUT)
# A task whose acknowledgement was cut off returns to the queue after 30 s instead of an hour.
app.conf.broker_transport_options.update(visibility_timeout=30, unacked_restore_throttle=1)
storage = limits.storage.storage_from_string(CACHE_URL, socket_timeout=TIMEOUT)
limiter = limits.strategies.MovingWindowRateLimiter(storage)


def append(name: str, line: str) -> None:
    with open(DIRECTORY / name, "a") as file:
        file.write(f"{line}\n")


@app.task(name="fulfil", ignore_result=True, autoretry_for=[redis.RedisError], max_retries=None, default_retry_delay=1)
def fulfil(order: str) -> None:
    """Changes the stock under a lock. A lock on a file shows whether there was a second holder."""
    with cache.lock("stock", timeout=2 * TIMEOUT, sleep=0.02, blocking_timeout=0.5):
        with open(DIRECTORY / "stock", "a") as stock:
            try:
                fcntl.flock(stock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                append("second-holders", order)
            time.sleep(0.02)
        append("runs", order)


# A queue of their own, so that orders do not wait behind the backlog.
@app.task(name="notify", queue="notices", ignore_result=True)
def notify(order: str) -> None:
    append("runs", order)


def place_order(request: HttpRequest, customer: str, order: str) -> HttpResponse:
    try:
        if not limiter.hit(ORDERS_PER_CUSTOMER, customer):
            return HttpResponse(status=429)
        fulfil.delay(order)
    except (redis.RedisError, OperationalError):
        return HttpResponse(status=503)
    return HttpResponse(status=202)


def send_notices(request: HttpRequest) -> HttpResponse:
    """Responds with the notices that were accepted."""
    accepted = []
    for order in request.POST.getlist("order"):
        try:
            notify.delay(order)
        except (redis.RedisError, OperationalError):
            break
        accepted.append(order)
    return HttpResponse(" ".join(accepted), status=202)


urlpatterns = [path("orders/<customer>/<order>", place_order), path("notices", send_notices)]
