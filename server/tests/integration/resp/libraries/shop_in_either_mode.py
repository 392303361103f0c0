"""A shop with sessions, hash carts and rate limits, whose keyspace is converted and partitioned while it takes orders.

Arguments: the URLs of three nodes. It prints what the operator is to do, and goes on once a line answers that.
"""

import sys
import threading
import time
from collections import Counter

import flask
import limits
import redis
from flask_session import Session

URLS = sys.argv[1:]
ORDERS = limits.parse("100000 per day")
COUPONS = limits.parse("3 per day")


def shop(url: str) -> flask.Flask:
    """The application, which knows nothing of modes."""
    site = flask.Flask(__name__)
    store = redis.Redis.from_url(url)
    site.config.update(SESSION_TYPE="redis", SESSION_REDIS=store, PROPAGATE_EXCEPTIONS=True)
    Session(site)
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url))

    @site.post("/sign-in/<user>")
    def sign_in(user: str) -> str:
        flask.session["user"] = user
        return ""

    @site.post("/order/<item>")
    def order(item: str) -> str:
        user = flask.session["user"]
        assert limiter.hit(ORDERS, user)
        store.pipeline().hincrby(f"cart:{user}", item, 1).expire(f"cart:{user}", 3_600).execute()
        store.zincrby("best-sellers", 1, item)
        return ""

    @site.post("/coupon")
    def coupon() -> tuple[str, int]:
        return "", 200 if limiter.hit(COUPONS, flask.session["user"]) else 429

    @site.get("/account")
    def account() -> dict[str, object]:
        user = flask.session["user"]
        cart = {item.decode(): int(count) for item, count in store.hgetall(f"cart:{user}").items()}
        sold = {item.decode(): int(count) for item, count in store.zrange("best-sellers", 0, -1, withscores=True)}
        hits = ORDERS.amount - limiter.get_window_stats(ORDERS, user).remaining
        return {"cart": cart, "sold": sold, "hits": hits, "expires": store.ttl(f"cart:{user}") > 0}

    return site


class Customer(threading.Thread):
    """One of the devices of a user, which orders through one node."""

    def __init__(self, site: flask.Flask, item: str) -> None:
        super().__init__(daemon=True)
        self.browser = site.test_client()
        self.item = item
        self.ordered: Counter[str] = Counter()
        self.is_leaving = False
        self.has_left = False
        self.browser.post("/sign-in/ada")

    def run(self) -> None:
        while not self.is_leaving:
            for item in (self.item, "tea"):
                assert self.browser.post(f"/order/{item}").status_code == 200
                self.ordered[item] += 1
            time.sleep(0.05)
        self.has_left = True


def take_orders() -> None:
    for customer in customers:
        before = customer.ordered.total()
        while customer.ordered.total() < before + 10:
            assert customer.is_alive()
            time.sleep(0.01)


def operate(action: str) -> None:
    print(action, flush=True)
    assert sys.stdin.readline()
    take_orders()


sites = [shop(url) for url in URLS]
customers = [Customer(site, f"item-{number}") for number, site in enumerate(sites)]
shopper = sites[0].test_client()
shopper.post("/sign-in/bob")
coupons = [shopper.post("/coupon").status_code]
for customer in customers:
    customer.start()
take_orders()
operate("to ap")
coupons += [shopper.post("/coupon").status_code for _ in range(3)]
for action in ("cut 3", "restore 3", "to cp"):
    operate(action)
coupons.append(shopper.post("/coupon").status_code)
assert coupons == [200, 200, 200, 429, 429], coupons

for customer in customers:
    customer.is_leaving = True
    customer.join()
    assert customer.has_left
ordered = sum((customer.ordered for customer in customers), Counter())
expected = {"cart": ordered, "sold": ordered, "hits": ordered.total(), "expires": True}
for customer in customers:
    found = customer.browser.get("/account").json
    assert found == expected, (found, expected)
