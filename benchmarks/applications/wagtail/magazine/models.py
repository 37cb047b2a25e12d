from django.core.paginator import Paginator
from django.db import models
from modelcluster.contrib.taggit import ClusterTaggableManager
from modelcluster.fields import ParentalKey
from taggit.models import TaggedItemBase
from wagtail.contrib.forms.models import AbstractForm, AbstractFormField
from wagtail.fields import RichTextField
from wagtail.models import Orderable, Page
from wagtail.search import index
from wagtail.snippets.models import register_snippet


@register_snippet
class Author(index.Indexed, models.Model):
    name = models.CharField(max_length=255)

    search_fields = [index.SearchField("name"), index.AutocompleteField("name")]

    class Meta:
        ordering = ["name", "pk"]

    def __str__(self):
        return self.name


class SectionPage(Page):
    def get_context(self, request):
        articles = ArticlePage.objects.child_of(self).live().public().order_by("-first_published_at")
        if tag := request.GET.get("tag"):
            articles = articles.filter(tags__name=tag)
        articles = articles.select_related("author").prefetch_related("tagged_items__tag")
        return super().get_context(request) | {"articles": Paginator(articles, 10).get_page(request.GET.get("page"))}


class ArticleTag(TaggedItemBase):
    content_object = ParentalKey("ArticlePage", on_delete=models.CASCADE, related_name="tagged_items")


class ArticlePage(Page):
    intro = models.CharField(max_length=250)
    body = RichTextField()
    author = models.ForeignKey(Author, models.PROTECT, related_name="articles")
    image = models.ForeignKey("wagtailimages.Image", models.SET_NULL, null=True, blank=True, related_name="+")
    tags = ClusterTaggableManager(through=ArticleTag, blank=True)

    content_panels = [*Page.content_panels, "intro", "body", "author", "image", "tags", "links"]
    search_fields = [*Page.search_fields, index.SearchField("intro"), index.SearchField("body")]


class RelatedLink(Orderable):
    page = ParentalKey(ArticlePage, on_delete=models.CASCADE, related_name="links")
    target = models.ForeignKey(Page, models.CASCADE, related_name="+")

    panels = ["target"]


class FormField(AbstractFormField):
    page = ParentalKey("FormPage", on_delete=models.CASCADE, related_name="form_fields")


class FormPage(AbstractForm):
    content_panels = [*AbstractForm.content_panels, "form_fields"]
