"""Visits the magazine as a reader, an editor and an administrator, and runs its periodic tasks."""

import io
import json
import re
from datetime import timedelta

from data import FORMS, PASSWORD, SECTIONS, START, WORDS, words
from django.core.management import call_command
from django.test import Client
from django.utils import timezone
from magazine.models import ArticlePage, FormPage, SectionPage
from touring import MAX_TOURS, Tour, flow

reader = Client()
editor = Client()
admin = Client()

_SECTIONS = list(SectionPage.objects.order_by("pk"))
_FORMS = list(FormPage.objects.order_by("pk"))
_ARTICLES = list(ArticlePage.objects.order_by("pk").only("url_path", "author_id", "image_id"))
# Each flow that changes an article has one of its own in each tour. The others read the remaining articles.
_EDITED, _MODERATED, _SCHEDULED, _UNPUBLISHED, _DELETED = (
    _ARTICLES[-(number + 1) * MAX_TOURS :][:MAX_TOURS] for number in range(5)
)
_READ = _ARTICLES[: -5 * MAX_TOURS]


_USER_CHOICES = re.compile(r'(<div>\s*<label for="id_(edited_by|owner)_\d+">.*?</label>\s*</div>)+', re.S)
_USER_CHOICE = re.compile(r'value="\d+"|(?<=>)[^<>]+(?=</label>)')
_COMMENTS = re.compile(r'(?<=<script id="comments-data" type="application/json">).*?(?=</script>)')


def normalize(text: str) -> str:
    """Masks the age of a change, and the name that the site's history takes from an unordered set of models. It sorts
    the users of a filter and the authors of comments, which Wagtail reads without ORDER BY.
    """
    text = _USER_CHOICES.sub(lambda choices: " ".join(sorted(_USER_CHOICE.findall(choices[0]))), text)
    text = _COMMENTS.sub(lambda comments: json.dumps(json.loads(comments[0]), sort_keys=True), text)
    text = re.sub(r"(page|model) log entries", "log entries", text)
    return re.sub(r"(?i)just now|\d+\sminutes? ago", "lately", text)


def _section(tour: Tour) -> SectionPage:
    return _SECTIONS[tour.number % SECTIONS]


def _url(page) -> str:
    return "/" + page.url_path.split("/", 2)[2]


def _word(tour: Tour) -> str:
    """Returns a word that one to three articles in a hundred have."""
    return tour.rng.choice(WORDS[500:1500])


def _later_page(tour: Tour, items: int, per_page: int) -> int:
    last = max(1, items // per_page)
    return tour.rng.randint((last + 1) // 2, last)


def _redirected(response):
    assert response.status_code == 302, "the form was not accepted"
    return response


def _article_form(tour: Tour, slug: str, action: str) -> dict[str, object]:
    paragraph = {"key": "first", "type": "unstyled", "text": words(tour.rng, 120), "depth": 0}
    other = tour.rng.choice(_READ)
    return {
        "title": words(tour.rng, 5),
        "slug": slug,
        "intro": words(tour.rng, 15),
        "body": json.dumps({"blocks": [paragraph | {"inlineStyleRanges": [], "entityRanges": []}], "entityMap": {}}),
        "author": other.author_id,
        "image": other.image_id,
        "tags": ", ".join(tour.rng.sample(WORDS[:10], 2)),
        "links-TOTAL_FORMS": 1,
        "links-INITIAL_FORMS": 0,
        "links-0-target": other.pk,
        "links-0-ORDER": 1,
        "comments-TOTAL_FORMS": 0,
        "comments-INITIAL_FORMS": 0,
        action: "yes",
    }


def _edit(client: Client, tour: Tour, articles: list[ArticlePage], action: str):
    article = articles[tour.number]
    form = _article_form(tour, article.url_path.split("/")[-2], action)
    return _redirected(client.post(f"/admin/pages/{article.pk}/edit/", form))


def _command(name: str, **options) -> str:
    output = io.StringIO()
    call_command(name, stdout=output, **options)
    return output.getvalue()


# -- readers


@flow
def section(tour: Tour):
    return reader.get(_url(_section(tour)))


@flow
def section_later_page(tour: Tour):
    return reader.get(_url(_section(tour)), {"page": _later_page(tour, len(_READ) // SECTIONS, 10)})


@flow
def section_by_tag(tour: Tour):
    return reader.get(_url(_section(tour)), {"tag": tour.rng.choice(WORDS[:10])})


@flow
def article(tour: Tour):
    return reader.get(_url(tour.rng.choice(_READ)))


@flow
def old_address(tour: Tour):
    return reader.get(f"/old/{tour.rng.randrange(len(_READ) // 3)}")


@flow
def search(tour: Tour):
    return reader.get("/search/", {"query": _word(tour)})


@flow
def search_two_words(tour: Tour):
    return reader.get("/search/", {"query": " ".join(tour.rng.sample(WORDS[50:150], 2)), "page": 2})


@flow
def submit_form(tour: Tour):
    url = _url(_FORMS[tour.number % FORMS])
    form = reader.get(url)
    landing = reader.post(url, {"email": f"tour{tour.number}@example.org", "message": words(tour.rng, 20)})
    assert b"Thank you" in landing.content, "the form was not accepted"
    return form, landing


# -- editors, whose permissions come from a group


@flow
def log_in(tour: Tour):
    with tour.untimed():
        editor.logout()
        admin.login(username="admin", password=PASSWORD)
    return _redirected(
        editor.post("/admin/login/", {"username": f"editor{3 + tour.number % 10}", "password": PASSWORD})
    )


@flow
def dashboard(tour: Tour):
    return editor.get("/admin/")


@flow
def explorer(tour: Tour):
    return editor.get(f"/admin/pages/{_section(tour).pk}/")


@flow
def explorer_later_page(tour: Tour):
    return editor.get(f"/admin/pages/{_section(tour).pk}/", {"p": _later_page(tour, len(_READ) // SECTIONS, 50)})


@flow
def explorer_search(tour: Tour):
    return editor.get(f"/admin/pages/{_section(tour).pk}/results/", {"q": _word(tour)})


@flow
def admin_search(tour: Tour):
    return editor.get("/admin/pages/search/", {"q": _word(tour)[:5]})


@flow
def page_chooser(tour: Tour):
    return editor.get(f"/admin/choose-page/{_section(tour).pk}/")


@flow
def edit_form(tour: Tour):
    return editor.get(f"/admin/pages/{tour.rng.choice(_READ).pk}/edit/")


@flow
def page_history(tour: Tour):
    return editor.get(f"/admin/pages/{tour.rng.choice(_READ).pk}/history/")


@flow
def save_draft(tour: Tour):
    return _edit(editor, tour, _EDITED, "action-save")


@flow
def submit_for_moderation(tour: Tour):
    return _edit(editor, tour, _MODERATED, "action-submit")


@flow
def images(tour: Tour):
    return editor.get("/admin/images/")


@flow
def image_usage(tour: Tour):
    return editor.get(f"/admin/images/usage/{tour.rng.choice(_READ).image_id}/")


@flow
def document_search(tour: Tour):
    return editor.get("/admin/documents/", {"q": tour.rng.choice(WORDS[:20])})


# -- administrators


@flow
def publish_edit(tour: Tour):
    return _edit(admin, tour, _EDITED, "action-publish")


@flow
def publish_new_page(tour: Tour):
    form = _article_form(tour, f"tour-{tour.number}", "action-publish")
    return _redirected(admin.post(f"/admin/pages/add/magazine/articlepage/{_section(tour).pk}/", form))


@flow
def unpublish(tour: Tour):
    return _redirected(admin.post(f"/admin/pages/{_UNPUBLISHED[tour.number].pk}/unpublish/"))


@flow
def delete_page(tour: Tour):
    url = f"/admin/pages/{_DELETED[tour.number].pk}/delete/"
    return admin.get(url), _redirected(admin.post(url))


@flow
def site_history(tour: Tour):
    return admin.get("/admin/reports/site-history/", {"p": 2 + tour.number % 5})


@flow
def aging_pages(tour: Tour):
    return admin.get("/admin/reports/aging-pages/", {"p": 1 + tour.number % 3})


@flow
def workflow_report(tour: Tour):
    return admin.get("/admin/reports/workflow/")


@flow
def user_search(tour: Tour):
    return admin.get("/admin/users/", {"q": f"editor{1 + tour.number}"})


@flow
def authors(tour: Tour):
    return admin.get("/admin/snippets/magazine/author/")


@flow
def redirects(tour: Tour):
    return admin.get("/admin/redirects/", {"p": _later_page(tour, len(_READ) // 3, 50)})


@flow
def submissions(tour: Tour):
    return admin.get(f"/admin/forms/submissions/{_FORMS[tour.number % FORMS].pk}/")


@flow
def export_submissions(tour: Tour):
    return admin.get(f"/admin/forms/submissions/{_FORMS[tour.number % FORMS].pk}/", {"export": "csv"})


# -- periodic tasks


@flow
def publish_scheduled(tour: Tour):
    with tour.untimed():
        page = ArticlePage.objects.get(pk=_SCHEDULED[tour.number].pk)
        page.title = words(tour.rng, 5)
        page.save_revision(approved_go_live_at=START)
    _command("publish_scheduled")
    with tour.untimed():
        assert ArticlePage.objects.get(pk=page.pk).title == page.title, "the revision was not published"
    return page.title


@flow
def purge_revisions(tour: Tour):
    """Removes the drafts that have become too old if two days have passed since the last tour."""
    days = (timezone.now() - (START + timedelta(days=2 * tour.number + 2))).days
    return _command("purge_revisions", days=days)


@flow
def clear_sessions(tour: Tour):
    return _command("clearsessions")
