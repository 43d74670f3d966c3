"""RedisVL's indexes and queries, on hashes and on JSON documents."""

import numpy as np
import pytest
from embedding import DIMENSIONS, distance, embed
from redisvl.index import SearchIndex
from redisvl.query import AggregateHybridQuery, CountQuery, FilterQuery, TextQuery, VectorQuery, VectorRangeQuery
from redisvl.query.filter import Geo, GeoRadius, Num, Tag, Text

JOBS = ["software engineer", "dentist", "doctor of medicine", "civil engineer"]
PEOPLE = [
    {"age": age, "job": f"{JOBS[age % 4]} grade{age}", "home": f"{age},50", **({"team": f"t-{age % 3}"} if age else {})}
    for age in range(24)
]


@pytest.fixture(params=["hash", "json"])
def index(request, url, name):
    fields = [
        {"name": "age", "type": "numeric", "attrs": {"sortable": True}},
        {"name": "job", "type": "text"},
        {"name": "home", "type": "geo"},
        {"name": "team", "type": "tag", "attrs": {"index_missing": True}},
        {"name": "vector", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": "flat"}},
    ]
    schema = {"index": {"name": name, "prefix": name, "storage_type": request.param}, "fields": fields}
    index = SearchIndex.from_dict(schema, redis_url=url)
    index.create()
    encode = list if request.param == "json" else lambda vector: np.float32(vector).tobytes()
    index.load([{**person, "vector": encode(embed(person["job"]))} for person in PEOPLE])
    return index


def ages(rows):
    return [int(row["age"]) for row in rows]


def test_filters(index):
    for condition, expected in [
        (Tag("team") == "t-1", range(1, 24, 3)),
        (Tag("team") != ["t-1", "t-2"], range(0, 24, 3)),
        (Tag("team").is_missing(), [0]),
        (Num("age").between(3, 5) | (Num("age") > 22), [3, 4, 5, 23]),
        (Text("job") == "civil engineer", range(3, 24, 4)),
        ((Text("job") % "engin*") & (Num("age") < 5), [0, 3, 4]),
        (Text("job") % "%dentust%", range(1, 24, 4)),
        (Geo("home") == GeoRadius(10, 50, 100, "km"), [9, 10, 11]),
    ]:
        assert ages(index.query(FilterQuery(condition, ["age"], 50, sort_by="age"))) == list(expected), str(condition)
        assert index.query(CountQuery(condition)) == len(expected)


def test_nearest_and_range_equal_brute_force(index):
    distances = [distance("civil engineer", person["job"]) for person in PEOPLE]
    order = sorted(range(24), key=distances.__getitem__)
    probe = (embed("civil engineer"), "vector", ["age"])
    assert ages(index.query(VectorQuery(*probe))) == order[:10]
    assert ages(index.query(VectorQuery(*probe, Num("age") < 9))) == [age for age in order if age < 9]
    rows = index.query(VectorRangeQuery(*probe, distance_threshold=0.4))
    assert [float(row["vector_distance"]) for row in rows] == pytest.approx(sorted(distances)[:6], abs=1e-5)


def test_ranking_by_text_and_by_text_with_vectors(index):
    options = {"return_fields": ["age"], "stopwords": None}
    rows = index.query(TextQuery("dentists grade5", "job", **options))
    assert (ages(rows)[0], len(rows)) == (5, 6)
    assert rows[0]["score"] > rows[1]["score"] > 0
    best = index.query(AggregateHybridQuery("grade9", "job", embed("dentist"), "vector", alpha=0.5, **options))[0]
    assert int(best["age"]) == 9
    mean = (float(best["text_score"]) + float(best["vector_similarity"])) / 2
    assert float(best["hybrid_score"]) == pytest.approx(mean)


def test_pages_and_batches(index):
    pages = list(index.paginate(FilterQuery(return_fields=["age"]), page_size=10))
    assert sorted(age for page in pages for age in ages(page)) == list(range(24))
    batch = index.batch_query([FilterQuery(Num("age") == age, ["age"]) for age in (7, 99, 2)])
    assert [ages(rows) for rows in batch] == [[7], [], [2]]


def test_changes_by_filter(index):
    index.update_by_filter(Num("age") < 10, {"team": "young"}, batch_size=4)
    assert index.query(CountQuery(Tag("team") == "young")) == 10
    index.drop_by_filter(Tag("team") == "young", batch_size=4)
    assert index.clear() == 14


def test_index_is_opened_rebuilt_and_deleted(index, url, name, client):
    assert SearchIndex.from_existing(name, redis_url=url).schema.to_dict() == index.schema.to_dict()
    index.create(overwrite=True)
    assert index.query(CountQuery()) == 24
    index.delete()
    assert not index.exists()
    assert client.keys(f"{name}*") == []
