"""The feed invalidates the tags that the package makes, for every type of key."""

import asyncio
import math
import random
import struct
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import ip_address, ip_interface, ip_network
from unittest import skipUnless
from uuid import uuid4

from django.core.cache import cache
from django.db import models
from django.db.backends.postgresql.psycopg_any import is_psycopg3
from larder_cache import row_tag
from shop import Author, Case, Overview, Poet, sql, wait_for_feed

INDIA = timezone(timedelta(hours=5, minutes=30))
Mood = models.TextChoices("Mood", [("GLAD", "Glad"), ("SAD", "sad")])
FLOATS = [-0.0, 1.5, -100.0, 0.1, 1e20, 1e-7, math.inf, -math.inf, math.nan]
ADDRESSES = ["10.0.0.1", "2001:DB8:0:0:1:0:0:1", "1:0:2:3:4:5:6:7", "::1", "::ffff:1.2.3.4", "::1.2.3.4"]


def floats(width):
    return list(struct.unpack(f"20{width}", random.Random(1).randbytes(struct.calcsize(f"20{width}"))))


# For each table key_NAME: the field of its model, and keys.
KEYS = {
    "int2": (models.SmallIntegerField, [0, -7]),
    "int4": (models.IntegerField, [100]),
    "int8": (models.BigIntegerField, [2**63 - 1]),
    "numeric": (models.DecimalField, [*map(Decimal, ["1.50", "100.00", "-0.00", "1E+30", "1E-9", "1" * 40 + ".10"])]),
    "price": (models.DecimalField, [Decimal("1.5"), 100]),
    "float4": (models.FloatField, [*FLOATS, 1 / 3, 2.0**90, 3.4028235e38, *floats("f")]),
    "float8": (models.FloatField, [*FLOATS, 1e23, 2.0**-44, 5e-324, 1.7976931348623157e308, *floats("d")]),
    "text": (models.TextField, ["", "Ada ", "a:b 'c' \\", "é" * 600]),
    "varchar": (models.CharField, ["1.50 "]),
    "citext": (models.TextField, ["Ada@Example.org", "ÉΣ"]),
    "caseless": (models.TextField, ["Ada"]),
    "char": (models.CharField, ["ab", " c "]),
    "code": (models.CharField, ["Ab"]),
    "uuid": (models.UUIDField, [uuid4()]),
    "bool": (models.BooleanField, [True, False]),
    "bytea": (models.BinaryField, [b"", b"\x00\xffa"]),
    "date": (models.DateField, [date(2024, 2, 29), date(33, 1, 2)]),
    "time": (models.TimeField, [time(0), time(1, 2, 30, 120000)]),
    "timetz": (models.TimeField, [time(10, tzinfo=INDIA), time(1, 2, 3, 50, timezone(timedelta(hours=-10)))]),
    "timestamp": (models.DateTimeField, [datetime(2024, 1, 2), datetime(2024, 1, 2, 3, 4, 5, 123450)]),
    "timestamptz": (models.DateTimeField, [datetime(2024, 1, 1, 0, 0, 0, micros, INDIA) for micros in (0, 500001)]),
    "interval": (models.DurationField, [timedelta(seconds=it) for it in (0, 3600.5, 86400, 4e6, -1, -86400)]),
    "inet": (models.GenericIPAddressField, [*map(ip_address, ADDRESSES), ip_interface("10.0.0.2/8")]),
    "cidr": (models.TextField, [ip_network("10.0.0.0/8"), ip_network("10.0.0.1/32")]),
    "mood": (models.CharField, list(Mood)),
}


def model(table, **fields):
    meta = type("Meta", (), {"db_table": table})
    return type(f"Model{uuid4().hex}", (models.Model,), {"__module__": "shop", "Meta": meta, **fields})


def model_tags(*args):
    from larder_cache.django import model_tags

    return model_tags(*args)


class Tags(Case):
    def check(self, change, tags, table):
        """The change invalidates each of the tags, and not the whole table."""
        wait_for_feed()
        self.assertNotIn(table, tags)
        tags = [*set(tags), row_tag(table, "another row")]
        for number, tag in enumerate(tags):
            cache.set(number, tag, tags=[tag])
        self.assertEqual(list(cache.get_many(range(len(tags))).values()), tags)
        sql(change)
        wait_for_feed()
        self.assertEqual(list(cache.get_many(range(len(tags))).values()), tags[-1:])

    def test_every_type(self):
        for name, (field, keys) in KEYS.items():
            with self.subTest(name):
                table = f"key_{name}"
                kind = model(table, id=field(primary_key=True))
                for key in keys:
                    sql(f"INSERT INTO {table} VALUES (%s)", str(key) if name in ("inet", "cidr") else key)
                if name == "timetz" and not is_psycopg3:
                    self.assertEqual({row.pk.utcoffset() for row in kind.objects.all()}, {timedelta(0)})
                    self.assertRaisesRegex(ValueError, "offset", model_tags, kind.objects.first())
                    continue
                values = [value for (value,) in sql(f"SELECT id FROM {table}")]
                # Without the column's type, a value must be spelled as it is stored.
                values += [] if name in ("float4", "char") else keys
                tags = [row_tag(table, value) for value in values if not getattr(value, "days", 0)]
                tags += [tag for row in kind.objects.all() for tag in model_tags(row)]
                spellings = [key.upper() for key in keys] if name in ("citext", "caseless") else keys
                tags += [tag for key in spellings for tag in model_tags(kind, key)]
                self.check(f"DELETE FROM {table}", tags, table)

    @skipUnless(hasattr(models, "CompositePrimaryKey"), "this Django has no composite keys")
    def test_a_composite_key_in_another_schema(self):
        fields = {"cost": models.DecimalField(), "day": models.DateField(), "who": models.TextField()}
        line = model('"sales"."Lines"', pk=models.CompositePrimaryKey(*fields), **fields)
        sql("""INSERT INTO sales."Lines" VALUES (1.5, '2024-02-29', 'Ada')""")
        tags = model_tags(line.objects.get()) + model_tags(line, ("1.500", "2024-02-29", "ADA"))
        tags.append(row_tag("sales.Lines", date(2024, 2, 29), "Ada", 1.5))
        self.check('DELETE FROM sales."Lines"', tags, "sales.Lines")

    def test_the_search_path_and_partitions_also_in_async_code(self):
        async def make():
            return model_tags(model("events"), "7") + model_tags(model("early_events"), 7)

        sql("INSERT INTO events VALUES (7)")
        self.check("DELETE FROM events", asyncio.run(make()), "searched.events")

    def test_a_model_has_the_tags_of_its_parents(self):
        poet = Poet.objects.create()
        self.assertEqual(model_tags(Poet), ["shop_poet", "shop_author"])
        for tags in (model_tags(poet), model_tags(Poet, poet.pk)):
            self.assertEqual(tags, [f"shop_poet:{poet.pk}", f"shop_author:{poet.pk}"])

    def test_what_cannot_be_printed_is_refused(self):
        for value in (None, [1], {}, Author(1)):
            self.assertRaises(TypeError, row_tag, "table", value)
        self.assertRaises(ValueError, row_tag, "table", timedelta(days=30))
        document = model("key_jsonb", id=models.JSONField(primary_key=True))
        for args in ([Author()], [Author, None], [Overview], [model("missing")], [document, "text"]):
            self.assertRaises(ValueError, model_tags, *args)
