"""`fetch` never returns the rows of another tenant."""

from contextvars import ContextVar
from unittest import mock

from django.core.cache import cache
from django.db import connection, connections, models, router
from django.db.transaction import atomic
from querysets import is_cached
from shop import Case, sql, wait_for_feed

# isort: split
# These need the settings.
from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType

tenant = ContextVar("tenant")
ROWS = {"north": [1], "south": [2]}


class OfTenant(models.Manager):
    def get_queryset(self):
        return super().get_queryset().filter(tenant=tenant.get())


class Note(models.Model):
    class Meta:
        app_label = "shop"


class Folder(models.Model):
    parent = models.ForeignKey("self", models.DO_NOTHING, null=True)
    links = models.ManyToManyField("Paper", related_name="linked_from")
    kind = models.ForeignKey(ContentType, models.DO_NOTHING)
    target_id = models.IntegerField()
    target = GenericForeignKey("kind", "target_id")

    class Meta:
        app_label = "shop"

    @property
    def above(self):
        return self.parent


class Paper(models.Model):
    tenant = models.TextField()
    folder = models.ForeignKey(Folder, models.DO_NOTHING)
    objects = OfTenant()

    class Meta:
        app_label = "shop"
        base_manager_name = "objects"


def ids(rows):
    return [row.pk for row in rows]


class Tenants(Case):
    @classmethod
    def setUpClass(cls):
        sql("INSERT INTO north.shop_note VALUES (1); INSERT INTO south.shop_note VALUES (2)")
        sql("INSERT INTO shop_folder VALUES (1, 1, %s, 1)", ContentType.objects.get_for_model(Paper).pk)
        sql("INSERT INTO shop_paper VALUES (1, 'north', 1), (2, 'south', 1)")
        sql("INSERT INTO shop_folder_links (folder_id, paper_id) VALUES (1, 1), (1, 2)")
        wait_for_feed()

    def setUp(self):
        super().setUp()
        self.addCleanup(connections.close_all)

    def check(self, queryset, read=ids, enter=tenant.set, rows=ROWS):
        """Each tenant gets its own rows, the second time from the cache."""
        cache.clear()
        for is_hit in (False, True):
            for name, expected in rows.items():
                enter(name)
                self.assertEqual([is_cached(queryset), read(cache.fetch(queryset))], [is_hit, expected], name)

    def test_the_search_path_however_it_is_set(self):
        def by_driver(name):
            with connection.connection.cursor() as cursor:
                cursor.execute("SELECT set_config('search_path', %s, false)", [name])

        self.check(Note.objects.all(), enter=lambda name: sql(f"SET search_path = {name}"))
        self.check(Note.objects.all(), enter=by_driver)
        with atomic():
            self.check(Note.objects.all(), enter=lambda name: sql(f"SET LOCAL search_path = {name}"))

    def test_a_backend_that_sets_the_search_path_for_each_cursor(self):
        def make_cursor(name=None, make=connection._cursor):
            cursor = make(name)
            cursor.cursor.execute(f"SET search_path = {tenant.get()}")
            return cursor

        with mock.patch.object(connections["default"], "_cursor", make_cursor):
            self.check(Note.objects.all())

    def test_a_wrapper_that_sets_the_search_path_for_each_statement(self):
        def wrapper(execute, text, parameters, many, context):
            context["cursor"].cursor.execute(f"SET LOCAL search_path = {tenant.get()}")
            return execute(text, parameters, many, context)

        with connection.execute_wrapper(wrapper):
            for name, expected in [*ROWS.items()] * 2:
                tenant.set(name)
                with atomic():
                    self.assertEqual(ids(cache.fetch(Note.objects.all())), expected)

    def test_roles(self):
        from larder_cache.django import UntaggableError

        links = Folder.links.through.objects.all()
        self.assertEqual(len(cache.fetch(links)), 2)
        sql("SET ROLE north")
        self.assertRaises(UntaggableError, cache.fetch, links)
        sql('SET search_path = "$user"')
        self.check(Note.objects.all(), enter=lambda name: sql(f"SET ROLE {name}"))

    def test_the_managers_of_prefetches(self):
        folders, prefetch = Folder.objects.prefetch_related, models.Prefetch
        for queryset, papers in [
            (folders("paper_set"), lambda it: it.paper_set.all()),
            (folders("links"), lambda it: it.links.all()),
            (folders("parent__paper_set"), lambda it: it.parent.paper_set.all()),
            (folders(prefetch("paper_set", to_attr="papers")), lambda it: it.papers),
            (folders(prefetch("links__folder", Folder.objects.all())), lambda it: it.links.all()),
            (folders(prefetch("parent", folders("links"))), lambda it: it.parent.links.all()),
            (folders(prefetch("parent", to_attr="up"), "up__links"), lambda it: it.up.links.all()),
        ]:
            with self.subTest(queryset._prefetch_related_lookups):
                self.check(queryset, lambda rows, papers=papers: ids(papers(rows[0])))

    def test_the_base_manager_behind_a_generic_key(self):
        queryset, rows = Folder.objects.prefetch_related("target"), {"north": True, "south": False}
        self.check(queryset, lambda it: it[0]._state.fields_cache["target"] is not None, rows=rows)

    def test_managers_that_prefetch_each_other(self):
        plain = OfTenant.get_queryset
        with mock.patch.object(OfTenant, "get_queryset", lambda it: plain(it).prefetch_related("folder__links")):
            # Django itself would follow the cycle in these rows forever.
            self.check(Folder.objects.filter(pk=0).prefetch_related("links"), rows={name: [] for name in ROWS})

    def test_a_prefetch_through_a_property_is_not_cached(self):
        queryset = Folder.objects.select_related("parent").prefetch_related("above__links")
        for name, expected in ROWS.items():
            tenant.set(name)
            self.assertEqual(ids(cache.fetch(queryset)[0].above.links.all()), expected)
            self.assertFalse(is_cached(queryset))

    def test_a_prefetch_in_another_database(self):
        class ByModel:
            def db_for_read(self, model, **hints):
                return "repeatable" if model is Paper else None

        class ByInstance:
            def db_for_read(self, model, **hints):
                return "repeatable" if hints else None

        tenant.set("north")
        for each, is_stored in [(ByModel(), True), (ByInstance(), False)]:
            with mock.patch.object(router, "routers", [each]):
                queryset = Folder.objects.prefetch_related("links")
                self.assertEqual([is_cached(queryset), is_cached(queryset)], [False, is_stored])
                sql("SET search_path = south, public", using="repeatable")
                self.assertFalse(is_cached(queryset))
