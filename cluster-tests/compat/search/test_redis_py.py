"""The search commands of redis-py."""

import struct

import pytest
from redis import Redis, ResponseError
from redis.commands.search import reducers
from redis.commands.search.aggregation import AggregateRequest, Desc
from redis.commands.search.field import NumericField, TagField, TextField, VectorField
from redis.commands.search.index_definition import IndexDefinition
from redis.commands.search.query import Query

BIKES = [("Fast racing bike", "road", 900), ("Bike for mountain races", "trail", 700), ("Folding bike", "road", 300)]


@pytest.fixture
def index(url, name):
    client = Redis.from_url(url, decode_responses=True, legacy_responses=False)
    shape = VectorField("shape", "HNSW", {"TYPE": "FLOAT32", "DIM": 2, "DISTANCE_METRIC": "L2"})
    fields = [TextField("title"), TagField("kind"), NumericField("price", sortable=True), shape]
    client.ft(name).create_index(fields, definition=IndexDefinition(prefix=[f"{name}:"]))
    for number, (title, kind, price) in enumerate(BIKES):
        bike = {"title": title, "kind": kind, "price": price, "shape": struct.pack("<2f", number, 0)}
        client.hset(f"{name}:{number}", mapping=bike)
    return client.ft(name)


def prices(index, query, **parameters):
    return [int(it.price) for it in index.search(query.return_field("price").sort_by("price"), parameters or None).docs]


def rows(result):
    return [dict(zip(row[::2], row[1::2])) for row in result.rows]


def test_text_queries(index):
    assert prices(index, Query("race")) == [700, 900]
    assert prices(index, Query("races").verbatim()) == [700]
    assert prices(index, Query('"racing bike" | fold*')) == [300, 900]
    assert prices(index, Query("bike -@kind:{$kind} @price:[$least +inf]"), kind="trail", least=500) == [900]
    assert prices(index, Query("*").paging(1, 1)) == [700]


def test_nearest(index):
    query = Query("@kind:{road}=>[KNN 2 @shape $to AS far]").sort_by("far").return_fields("far", "price")
    found = index.search(query, {"to": struct.pack("<2f", 3, 0)})
    assert [(it.price, float(it.far)) for it in found.docs] == [("300", 1), ("900", 9)]


def test_aggregation(index):
    request = AggregateRequest().group_by("@kind", reducers.count().alias("n"), reducers.avg("@price").alias("mean"))
    request.apply(total="@n * @mean").filter("@total > 700").sort_by(Desc("@total"))
    assert rows(index.aggregate(request)) == [{"kind": "road", "n": "2", "mean": "600", "total": "1200"}]


def test_cursor(index):
    first = index.aggregate(AggregateRequest().load("@price").cursor(count=2))
    rest = index.aggregate(first.cursor)
    assert sorted(row["price"] for row in rows(first) + rows(rest)) == ["300", "700", "900"]
    assert rest.cursor.cid == 0


def test_search_sees_the_writes_of_its_pipeline(index, name):
    for number, transaction in enumerate([False, True], 3):
        pipeline = index.pipeline(transaction=transaction)
        pipeline.hset(f"{name}:{number}", "kind", "road")
        pipeline.search(Query("@kind:{road}").no_content())
        assert pipeline.execute()[1].total == number


def test_malformed_document_is_left_out(index, client, name):
    client.hset(f"{name}:0", "price", "dear")
    assert prices(index, Query("*")) == [300, 700]
    info = index.info()
    assert (int(info["num_docs"]), int(info["hash_indexing_failures"])) == (2, 1)


def test_alias_switches_to_a_new_index(index, name):
    alias, second = index.client.ft(f"{name}-alias"), index.client.ft(f"{name}-second")
    index.aliasadd(alias.index_name)
    assert prices(alias, Query("*")) == [300, 700, 900]
    second.create_index([NumericField("price")], definition=IndexDefinition(prefix=[f"{name}:1"]))
    second.aliasupdate(alias.index_name)
    assert prices(alias, Query("*")) == [700]
    second.aliasdel(alias.index_name)
    with pytest.raises(ResponseError, match="(?i)no such index"):
        alias.search("*")


def test_field_without_an_index_sorts_but_never_matches(index, name):
    other, options = index.client.ft(f"{name}-other"), {"no_index": True, "sortable": True}
    fields = [TextField("title", **options), TagField("kind", **options), NumericField("price", **options)]
    other.create_index(fields, definition=IndexDefinition(prefix=[f"{name}:"]))
    assert prices(other, Query("*")) == [300, 700, 900]
    assert prices(other, Query("(@title:bike) | @kind:{road} | @price:[0 +inf] | @price>0")) == []
