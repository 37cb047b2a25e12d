"""Generates a magazine. It inserts in bulk what Wagtail's editor would have saved, and Wagtail builds its indexes."""

import io
import itertools
from datetime import UTC, datetime, timedelta
from random import Random

import PIL.Image
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import Group, User
from django.contrib.contenttypes.models import ContentType
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import transaction
from magazine.models import ArticlePage, ArticleTag, Author, FormField, FormPage, RelatedLink, SectionPage
from taggit.models import Tag
from wagtail.contrib.forms.models import FormSubmission
from wagtail.contrib.redirects.models import Redirect
from wagtail.documents.models import Document
from wagtail.images.models import Image
from wagtail.models import Comment, Page, PageLogEntry, Revision, Site

PASSWORD = "only for a benchmark"
ROWS_PER_ARTICLE = 20
SECTIONS = 8
FORMS = 10
START = datetime(2020, 1, 1, tzinfo=UTC)
SYLLABLES = ("ba", "do", "fu", "gi", "ko", "lu", "ma", "no", "pa", "ri", "tu", "vo", "za", "mi")
WORDS = ["".join(syllables) for syllables in itertools.product(SYLLABLES, repeat=3)]
Random(0).shuffle(WORDS)
# The frequencies of the words follow Zipf's law, as in a natural language.
_WEIGHTS = list(itertools.accumulate(1 / rank for rank in range(1, len(WORDS) + 1)))


def words(rng: Random, count: int) -> str:
    return " ".join(rng.choices(WORDS, cum_weights=_WEIGHTS, k=count))


def generate(rows: int, rng: Random) -> None:
    count = rows // ROWS_PER_ARTICLE
    home = Site.objects.get().root_page
    with transaction.atomic():
        users = _users(20 + count // 50)
        _media(count // 20, rng)
        _forms(home, 2 * count, rng)
        articles = _articles(home, count, users, rng)
        _history(articles, users, rng)
        Redirect.objects.bulk_create(
            Redirect(old_path=f"/old/{number}", redirect_page=article) for number, article in enumerate(articles[::3])
        )
    call_command("update_index", verbosity=0)
    call_command("rebuild_references_index", verbosity=0)


def _users(count: int) -> list[User]:
    password = make_password(PASSWORD)
    User.objects.create(username="admin", password=password, is_superuser=True)
    users = User.objects.bulk_create(
        User(username=f"editor{number}", last_name=f"Editor {number:04}", password=password) for number in range(count)
    )
    Group.objects.get(name="Editors").user_set.set(users)
    Group.objects.get(name="Moderators").user_set.set(users[:3])
    return users


def _media(count: int, rng: Random) -> None:
    for number in range(count):
        picture = io.BytesIO()
        PIL.Image.new("RGB", (64, 48), tuple(rng.randbytes(3))).save(picture, "PNG")
        Image.objects.create(title=words(rng, 3), file=ContentFile(picture.getvalue(), f"{number}.png"))
        Document.objects.create(title=words(rng, 3), file=ContentFile(words(rng, 50).encode(), f"{number}.txt"))


def _forms(home: Page, submissions: int, rng: Random) -> None:
    forms = []
    for number in range(FORMS):
        fields = [FormField(label="Email", field_type="email"), FormField(label="Message", field_type="multiline")]
        forms.append(home.add_child(instance=FormPage(title=f"Form {number}", form_fields=fields)))
    saved = FormSubmission.objects.bulk_create(
        FormSubmission(page=rng.choice(forms), form_data={"email": f"{number}@example.org", "message": words(rng, 20)})
        for number in range(submissions)
    )
    for number, submission in enumerate(saved):
        submission.submit_time = START + timedelta(hours=number)
    FormSubmission.objects.bulk_update(saved, ["submit_time"], batch_size=500)


def _articles(home: Page, count: int, users: list[User], rng: Random) -> list[ArticlePage]:
    sections = [home.add_child(instance=SectionPage(title=f"Section {number}")) for number in range(SECTIONS)]
    authors = Author.objects.bulk_create(Author(name=words(rng, 2).title()) for _ in range(count // 25))
    tags = Tag.objects.bulk_create(Tag(name=word, slug=word) for word in WORDS[: count // 25])
    images = list(Image.objects.order_by("pk"))
    articles = []
    for number in range(count):
        section = sections[number % SECTIONS]
        section.numchild += 1
        title = words(rng, 5).capitalize()
        published = START + timedelta(hours=6 * number)
        article = ArticlePage(
            title=title,
            draft_title=title,
            slug=f"article-{number}",
            url_path=f"{section.url_path}article-{number}/",
            path=Page._get_path(section.path, section.depth + 1, section.numchild),
            depth=section.depth + 1,
            locale_id=home.locale_id,
            owner=rng.choice(users),
            first_published_at=published,
            last_published_at=published,
            latest_revision_created_at=published,
            intro=words(rng, 15),
            body="".join(f"<p>{words(rng, 40)}</p>" for _ in range(3)),
            author=rng.choice(authors),
            image=rng.choice(images),
        )
        articles.append(article)
    Page.objects.bulk_update(sections, ["numchild"])
    _insert_pages(articles)
    # These relations stay in memory too, where the revisions read them.
    for article in articles:
        article.tagged_items = [ArticleTag(content_object=article, tag=tag) for tag in rng.sample(tags, 2)]
        article.links = [RelatedLink(page=article, target_id=rng.choice(articles).pk, sort_order=0)]
    ArticleTag.objects.bulk_create(item for article in articles for item in article.tagged_items.all())
    RelatedLink.objects.bulk_create(link for article in articles for link in article.links.all())
    return articles


def _insert_pages(articles: list[ArticlePage]) -> None:
    """Fills both tables of the pages, which `bulk_create` refuses to do for an inherited model."""
    names = [field.attname for field in Page._meta.concrete_fields]
    pages = Page.objects.bulk_create(Page(**{name: getattr(article, name) for name in names}) for article in articles)
    for article, page in zip(articles, pages, strict=True):
        article.id = article.pk = page.pk
    ArticlePage.objects._insert(articles, ArticlePage._meta.local_concrete_fields)


def _history(articles: list[ArticlePage], users: list[User], rng: Random) -> None:
    """Gives each article a draft and a published revision, their log entries, and sometimes a comment."""
    page_type = ContentType.objects.get_for_model(Page)
    revisions = []
    entries = []
    for article in articles:
        content = article.serializable_data()
        shared = {"content_type": article.content_type, "user": article.owner}
        for hours, actions in ((2, ["wagtail.create"]), (0, ["wagtail.edit", "wagtail.publish"])):
            at = article.last_published_at - timedelta(hours=hours)
            revision = Revision(object_id=str(article.pk), object_str=article.title, content=content, **shared)
            revision.base_content_type = page_type
            revision.created_at = at
            revisions.append(revision)
            for second, action in enumerate(actions):
                entry = PageLogEntry(
                    page_id=article.pk, label=article.title, action=action, revision=revision, **shared
                )
                entry.timestamp = at + timedelta(seconds=second)
                entries.append(entry)
    Revision.objects.bulk_create(revisions, batch_size=500)
    PageLogEntry.objects.bulk_create(entries, batch_size=500)
    pages = [Page(pk=int(each.object_id), live_revision=each, latest_revision=each) for each in revisions[1::2]]
    Page.objects.bulk_update(pages, ["live_revision", "latest_revision"], batch_size=500)
    Comment.objects.bulk_create(
        Comment(page_id=article.pk, user=rng.choice(users), text=words(rng, 10), contentpath="intro")
        for article in articles[::4]
    )
