"""Django's own cache_page and cache middleware."""

import asyncio
from unittest import mock, skipIf

import django
import redis
from asgiref.testing import ApplicationCommunicator
from django.core.cache import cache
from django.core.handlers.asgi import ASGIHandler
from django.db import connections
from django.db.transaction import atomic, set_rollback
from django.http import HttpResponse, StreamingHttpResponse
from django.template.response import SimpleTemplateResponse
from django.test import Client, override_settings
from django.urls import clear_url_caches, path
from django.utils.cache import learn_cache_key
from django.views.decorators.cache import cache_page
from larder_cache import add_tags
from shop import LIMIT, URL, Author, Case, until

SITE = ["django.middleware.cache.UpdateCacheMiddleware", "django.middleware.cache.FetchFromCacheMiddleware"]
urlpatterns = []


def route(view):
    urlpatterns[:] = [path("", view)]
    clear_url_caches()


def get(url="/", **headers):
    return Client(raise_request_exception=False).get(url, headers=headers)


def get_by_asgi(count):
    async def one():
        scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"host", b"testserver")]}
        client = ApplicationCommunicator(ASGIHandler(), scope)
        await client.send_input({"type": "http.request"})
        _, body = await client.receive_output(LIMIT), await client.receive_output(LIMIT)
        await client.wait(LIMIT)
        return body["body"]

    async def every():
        return await asyncio.gather(*(one() for _ in range(count)))

    return asyncio.run(every())


class Decorator(Case):
    def decorate(self, view):
        return cache_page(600)(view)

    def serve(self, work=lambda request: None, waiters=0):
        """Serves a view that answers with the number of its calls, unless `work` has a response."""
        self.calls = []

        def view(request):
            self.calls.append(1)
            if (number := len(self.calls)) == 1:
                until(lambda: len(self.waiting) >= waiters)
            return work(request) or HttpResponse(number)

        route(self.decorate(view))

    def test_cold_requests_compute_once(self):
        self.serve(lambda request: add_tags(["menu"]), waiters=19)
        self.assertEqual(self.in_threads(20, lambda _: get().content), [b"1"] * 20)
        cache.invalidate(tags=["menu"])
        self.assertEqual(self.in_threads(20, lambda _: get().content), [b"2"] * 20)

    def test_cold_requests_compute_once_with_asgi(self):
        self.serve(waiters=4)
        self.assertEqual(get_by_asgi(5), [b"1"] * 5)

    def test_cold_requests_compute_once_with_atomic_requests(self):
        self.serve(lambda request: HttpResponse(Author.objects.filter(pk=0).count()), waiters=2)
        with mock.patch.dict(connections.settings["default"], ATOMIC_REQUESTS=True):
            self.assertEqual([self.in_threads(3, lambda _: get().content), self.calls], [[b"0"] * 3, [1]])

    def test_a_view_that_writes_is_cached_once_it_commits(self):
        def work(request):
            Author.objects.create()
            set_rollback(len(self.calls) == 1)

        self.serve(work)
        with mock.patch.dict(connections.settings["default"], ATOMIC_REQUESTS=True):
            self.assertEqual([get().content for _ in range(3)], [b"1", b"2", b"2"])

    def test_requests_for_a_cold_page_that_is_invalidated_wait_once(self):
        meet = self.first_then_together(6)

        def work(request):
            meet()
            add_tags(["menu"])
            cache.invalidate(tags=["menu"])

        self.serve(work)
        self.assertEqual(self.in_threads(6, lambda _: get().status_code), [200] * 6)

    def test_a_page_is_cached_if_every_request_has_a_snapshot(self):
        @atomic("repeatable")
        def request():
            Author.objects.using("repeatable").count()
            return get().content

        self.serve(lambda request: add_tags(["menu"]))
        until(lambda: request() == request())

    def test_each_variant_is_computed_once(self):
        self.serve(lambda request: HttpResponse(request.headers["Team"], headers={"Vary": "Team"}), waiters=8)
        self.assertEqual(self.in_threads(9, lambda number: int(get(team=str(number % 3)).content)), [0, 1, 2] * 3)
        self.assertEqual(len(self.calls), 3)

    def test_requests_do_not_queue_for_what_is_not_cacheable(self):
        responses = [
            (200, lambda: HttpResponse(headers={"Cache-Control": "private"})),
            (200, lambda: StreamingHttpResponse(["never read"])),
            (404, lambda: HttpResponse(status=404)),
            (500, lambda: 1 / 0),
            (500, lambda: SimpleTemplateResponse("missing.html")),
        ]
        for number, (status, respond) in enumerate(responses):
            meet, met, url = self.first_then_together(4), [], f"/?{number}"
            self.serve(lambda request, meet=meet, met=met, respond=respond: met.append(meet()) or respond())
            self.assertEqual(self.in_threads(4, lambda _, url=url: get(url).status_code), [status] * 4)
            self.assertEqual(len(met), 4)
            self.serve()
            self.assertEqual([get(url).content, get(url).content], [b"1", b"1"])

    def test_an_invalidated_page_is_shared_and_not_stored(self):
        def work(request):
            cache.get_or_set("menu", list, tags=["menu"])
            cache.invalidate(tags=["menu"])

        self.serve(work)
        self.assertEqual([get().content for _ in range(3)], [b"1", b"2", b"3"])
        self.serve(work, waiters=4)
        self.assertEqual(sorted(self.in_threads(5, lambda _: get().content)), [b"1"] + [b"2"] * 4)

    def test_head_requests_are_cached(self):
        self.serve()
        self.assertEqual([Client().head("/").status_code, Client().head("/").status_code], [200, 200])
        self.assertEqual([get().content, get().content], [b"2", b"2"])


class Middleware(Decorator):
    def setUp(self):
        super().setUp()
        site = override_settings(MIDDLEWARE=SITE)
        site.enable()
        self.addCleanup(site.disable)

    def decorate(self, view):
        return view


class MiddlewareAndDecorator(Middleware):
    decorate = Decorator.decorate

    def test_the_decorator_does_not_wait_after_the_middleware(self):
        def view(request):
            # Between the two lookups, other requests store the header list and take the page's lease.
            key = learn_cache_key(request, HttpResponse(), 600, "", cache)
            with redis.Redis.from_url(URL) as client:
                self.assertTrue(client.execute_command("CACHE.GET", cache.make_key(key), "LEASE", 600_000)[2])
            return cache_page(600)(lambda request: HttpResponse("own"))(request)

        route(view)
        self.waiting = mock.Mock(add=lambda _: self.fail("the request waits"))
        self.assertEqual(Client().get("/").content, b"own")


class ViewsThatAreAsync(Case):
    @skipIf(django.VERSION < (5, 0), "the decorator of this Django takes no async view")
    def test_the_stock_decorator_does_not_block_the_event_loop(self):
        calls = []

        async def view(request):
            calls.append(1)
            if len(calls) == 1:
                # The holder of the lease ends last.
                await asyncio.to_thread(until, lambda: len(calls) >= 3)
            return HttpResponse(len(calls))

        route(cache_page(600)(view))
        self.assertEqual(sorted(get_by_asgi(3)) + get_by_asgi(1), [b"2", b"3", b"3", b"3"])

    def test_the_decorator_of_the_package_computes_once(self):
        from larder_cache.django import cache_page

        async def view(request):
            await asyncio.to_thread(until, lambda: len(self.waiting) == 4)
            return HttpResponse("once")

        route(cache_page(600)(view))
        self.assertEqual(get_by_asgi(5), [b"once"] * 5)
