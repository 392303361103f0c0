"""Uses django-cacheops as applications do: it caches queries, and invalidates them by their conditions.

Arguments: the Redis addresses of the nodes. Database 0 is emptied. CACHEOPS_INSIDEOUT switches that setting on.
"""

import os
import sys

import balancer
import django
from django.conf import settings
from django.db import connection, models, transaction
from django.test.utils import CaptureQueriesContext
from workers import TIMEOUT

settings.configure(
    INSTALLED_APPS=["cacheops"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=f"redis://{balancer.start(sys.argv[1:])}/0?socket_timeout={TIMEOUT}",
    CACHEOPS={"shop.*": {"ops": "all", "timeout": 600}},
    CACHEOPS_INSIDEOUT="CACHEOPS_INSIDEOUT" in os.environ,
)
django.setup()

from cacheops import cached_as, invalidate_all, invalidate_model  # noqa: E402
from cacheops.redis import redis_client  # noqa: E402


class Product(models.Model):
    shelf = models.BigIntegerField()
    name = models.CharField(max_length=20)
    is_sold = models.BooleanField(default=False)
    buyer = models.IntegerField(null=True)

    class Meta:
        app_label = "shop"


def is_hit(query, expected: object) -> bool:
    # The next connection goes to another node.
    redis_client.connection_pool.disconnect()
    with CaptureQueriesContext(connection) as statements:
        assert query() == expected
    return len(statements) == 0


def misses_once(query, expected: object) -> bool:
    return [is_hit(query, expected) for _ in range(3)] == [False, True, True]


def names(**conditions: object):
    return lambda: sorted(Product.objects.filter(**conditions).values_list("name", flat=True))


@cached_as(Product.objects.filter(shelf=1), lock=True)
def count_first_shelf() -> int:
    return Product.objects.filter(shelf=1).nocache().count()


with connection.schema_editor() as editor:
    editor.create_model(Product)
invalidate_all()

# The scripts build keys from the numbers, booleans and nulls in conditions.
FAR = 1_234_567_890_123
tea = Product.objects.create(shelf=1, name="tea")
Product.objects.create(shelf=FAR, name="café")
assert misses_once(names(shelf=1, is_sold=False, buyer=None), ["tea"])
assert misses_once(names(shelf=FAR), ["café"])
assert misses_once(count_first_shelf, 1)

Product.objects.create(shelf=1, name="rice")
assert misses_once(names(shelf=1, is_sold=False, buyer=None), ["rice", "tea"])
assert misses_once(count_first_shelf, 2)
assert is_hit(names(shelf=FAR), ["café"])

with transaction.atomic():
    tea.shelf = FAR
    tea.save()
assert misses_once(names(shelf=1, is_sold=False, buyer=None), ["rice"])
assert misses_once(names(shelf=FAR), ["café", "tea"])

# One script invalidates all of these, without naming their keys.
pages = [names(shelf=FAR, id__lt=10 + page) for page in range(1200)]
assert all(page() == ["café", "tea"] for page in pages)
tea.delete()
assert all(misses_once(page, ["café"]) for page in pages[::100])

invalidate_model(Product)
assert misses_once(pages[0], ["café"])
