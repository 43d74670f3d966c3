"""Redis OM's `find`, which uses dialect 1."""

import struct
from typing import Optional

import pytest
from redis_om import EmbeddedJsonModel, Field, HashModel, JsonModel, KNNExpression, Migrator, VectorFieldOptions
from redis_om.model.model import model_registry

PLANE = VectorFieldOptions.flat(VectorFieldOptions.TYPE.FLOAT32, 2, VectorFieldOptions.DISTANCE_METRIC.L2)


@pytest.fixture(autouse=True)
def forget_models():
    model_registry.clear()


@pytest.fixture
def customer(client, name):
    class Customer(HashModel, index=True):
        email: str = Field(index=True)
        city: str = Field(index=True)
        age: int = Field(index=True, sortable=True)
        bio: str = Field(index=True, full_text_search=True)

        class Meta:
            database, global_key_prefix = client, name

    Migrator().run()
    for age, city, bio in [(30, "New York", "Runs daily"), (40, "York", "Likes running"), (50, "New York", "Paints")]:
        Customer(email=f"no.{age}@example.com", city=city, age=age, bio=bio).save()
    return Customer


def ages(query):
    return [customer.age for customer in query.sort_by("age").all()]


def test_find_by_expressions(customer):
    assert customer.find(customer.email == "no.40@example.com").first().age == 40
    assert ages(customer.find(customer.city == "New York")) == [30, 50]
    assert ages(customer.find((customer.age > 40) | (customer.city == "York"))) == [40, 50]
    assert ages(customer.find(~(customer.city == "York") & (customer.age <= 40))) == [30]
    assert ages(customer.find(customer.city << ["York", "Leeds"])) == [40]
    assert ages(customer.find(customer.bio % "run")) == [30, 40]


def test_find_pages_updates_and_deletes(customer):
    assert [it.age for it in customer.find().sort_by("-age").page(offset=1, limit=2)] == [40, 30]
    customer.find(customer.age == 30).update(city="York")
    assert customer.find(customer.city == "York").count() == 2
    customer.find(customer.city == "York").delete()
    assert ages(customer.find()) == [50]


@pytest.fixture
def shop(client, name):
    class Address(EmbeddedJsonModel, index=True):
        city: str = Field(index=True)

    class Shop(JsonModel, index=True):
        address: Address
        goods: list[str] = Field(index=True)
        style: list[float] = Field(index=True, vector_options=PLANE)
        distance: Optional[float] = Field(None, index=False)

        class Meta:
            database, global_key_prefix = client, name

    Migrator().run()
    Shop(pk="north", address=Address(city="Leeds"), goods=["tea", "jam"], style=[1, 0]).save()
    Shop(pk="south", address=Address(city="Bath"), goods=["tea"], style=[0, 3]).save()
    return Shop


def test_find_in_nested_documents(shop):
    assert [it.pk for it in shop.find(shop.address.city == "Bath").all()] == ["south"]
    assert [it.goods for it in shop.find(shop.goods << ["jam"]).all()] == [["tea", "jam"]]


def test_find_nearest(shop):
    nearest = KNNExpression(2, shop.style, shop.distance, struct.pack("<2f", 0, 2))
    assert [(it.pk, it.distance) for it in shop.find(knn=nearest).all()] == [("south", 1), ("north", 5)]
