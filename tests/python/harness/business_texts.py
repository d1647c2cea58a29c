"""Seeded business texts in Spanish, English and German, each with the figures that its reader must see."""

import dataclasses
import random
from collections.abc import Callable
from typing import NamedTuple


class Language(NamedTuple):
    # The marks of thousands and of decimals.
    marks: str
    money: str
    date: str
    blank_date: list[str]
    # Each has a place for two figures.
    sentences: list[str]
    nouns: list[str]
    # Of the columns: names, an amount, and what an identifier may be headed with.
    heads: list[str]


LANGUAGES = {
    "es-ES": Language(
        ".,", "{} €", "{0:02}/{1:02}/{2}", ["___/___/___", "__/__/20__", "___ de ________ de 20__"],
        ["La oferta incluye {} y también {}.", "Según el pedido, **queda en {}** y no en {}.", "El dato *firme* es {}, con {} aparte.",
         "Confirmamos {} para la entrega en el almacén de su empresa, además de {} como se acordó en la reunión."],
        ["Precio", "Plazo", "Garantía", "Entrega", "Fuero"], ["Concepto", "Importe", "Móvil", "Contacto", "Dato"],
    ),
    "en-US": Language(
        ",.", "${}", "{1:02}/{0:02}/{2}", ["___/___/___", "__/__/____", "the ____ day of ________, 20__"],
        ["The offer includes {} and also {}.", "By the order, **it stays at {}** and not at {}.", "The _firm_ figure is {}, with {} apart.",
         "We confirm {} for the delivery to the warehouse of your company, as well as {} as it was agreed in the meeting."],
        ["Price", "Term", "Warranty", "Delivery", "Venue"], ["Item", "Amount", "Cell", "Contact", "Detail"],
    ),
    "de-DE": Language(
        ".,", "{} €", "{0:02}.{1:02}.{2}", ["__.__.____", "___.___.___", "den __.__.20__"],
        ["Das Angebot enthält {} und auch {}.", "Laut Auftrag **bleibt es bei {}** und nicht bei {}.", "Kund*innen: {}, Gäst*innen: {}.",
         "Wir bestätigen {} für die Lieferung an das Lager Ihrer Firma und außerdem {}, wie es in der Sitzung vereinbart wurde."],
        ["Preis", "Frist", "Garantie", "Lieferung", "Gericht"], ["Posten", "Betrag", "Handy", "Kontakt", "Angabe"],
    ),
}  # fmt: skip


class Figure(NamedTuple):
    text: str
    in_table: bool = False
    # Whether a spreadsheet shows it with the marks of its reader.
    is_value: bool = False


@dataclasses.dataclass
class Text:
    tag: str
    draw: random.Random
    blocks: list[str] = dataclasses.field(default_factory=list)
    figures: list[Figure] = dataclasses.field(default_factory=list)

    @property
    def language(self) -> Language:
        return LANGUAGES[self.tag]

    @property
    def markdown(self) -> str:
        return "\n\n".join(self.blocks)

    def seen(self, text: str, *, in_table: bool = False, is_value: bool = False) -> str:
        self.figures.append(Figure(text, in_table, is_value))
        return text

    def number(self, below: int = 1000) -> int:
        return self.draw.randrange(2, below)

    def money(self) -> str:
        amount = f"{self.number(10**7) / 100:,.2f}".translate(str.maketrans(",.", self.language.marks))
        return self.language.money.format(amount)

    def date(self) -> str:
        return self.language.date.format(self.number(29), self.number(13), 2027)

    def sum(self) -> str:
        patterns = ["{}*{} + {}*{}", "{} * {} + {} * {}", "({}+{})*({}-{})", "{}*{}*{}/{}", "{}€*{} + {}€*{}", "{} *{} - {}* {}"]
        return self.draw.choice(patterns).format(*(self.number() for _ in range(4)))

    def size(self) -> str:
        pattern = self.draw.choice(["{}*{}*{} cm", "{}cm*{}cm*{}cm", "{}x{}x{} mm", "{}~{} kg", "~{} m²", "-{} °C", "<{} kg", ">{} kg"])
        return pattern.format(*(self.number(300) for _ in range(3)))

    def code(self) -> str:
        pattern = self.draw.choice(["F-2027/0{}", "REF_{}_{}_A", "#{}", "****{}{}", "{}**{}", "ES12 0{} {}", "§ {}.{}", "+34 {} {} {}"])
        return pattern.format(*(self.draw.randrange(100, 1000) for _ in range(3)))

    def blank(self) -> str:
        return self.draw.choice([*self.language.blank_date, "_" * self.number(20), "__ %", "__:__"])

    def sentence(self) -> str:
        kinds = [self.money, self.date, self.sum, self.sum, self.size, self.code, self.blank]
        return self.draw.choice(self.language.sentences).format(*(self.seen(self.draw.choice(kinds)()) for _ in range(2)))

    def paragraph(self) -> str:
        return " ".join(self.sentence() for _ in range(self.draw.randint(1, 3)))

    def heading(self) -> str:
        return "## " + self.seen(f"{self.number(30)}. {self.draw.choice(self.language.nouns)}")

    def clauses(self) -> str:
        count = self.draw.randint(2, 4)
        numbers = self.draw.choice([sorted(self.draw.sample(range(1, 40), count)), self.draw.sample(range(40), count), range(1, count + 1)])
        width = self.draw.choice([1, 1, 1, 2])
        # Some authors leave the counting to Markdown.
        is_counted = isinstance(numbers, range) and width == 1 and self.draw.random() < 0.5
        lines = []
        for number in numbers:
            noun = self.draw.choice(self.language.nouns)
            clause = self.seen(f"{number:0{width}}. {noun}")
            lines.append(f"{f'1. {noun}' if is_counted else clause}: {self.sentence()}")
        # A line of text ends the list, so that the next one does not continue it.
        return self.draw.choice(["\n", "\n\n"]).join(lines) + "\n\n" + self.sentence()

    def bullets(self) -> str:
        mark = self.draw.choice("-*")
        return "\n".join(f"{mark} {self.seen(self.size())}: {self.seen(self.money())}" for _ in range(self.draw.randint(2, 4)))

    def column_sum(self) -> str:
        return "\n".join(self.seen(sign + self.money()) for sign in ("", "+ ", "+ ", "= "))

    def signature(self) -> str:
        return f"{self.seen('_' * self.draw.randint(8, 30))}\n{self.seen(self.draw.choice(self.language.blank_date))}"

    def table(self) -> str:
        name, amount, *others = self.language.heads
        pattern = self.draw.choice(["6{:02} {} {}", "6{:02}.{}.{}", "6{:02}{}{}", "0{:02}{}", "+49 {:02} {}{}", "A{:02}-{}"])
        rows = [f"| {name} | {amount} | {self.draw.choice(others)} | {others[-1]} |", "|---|--:|---|---|"]
        for noun in self.draw.sample(self.language.nouns, self.draw.randint(1, 4)):
            identifier = pattern.format(self.number(100), *(self.draw.randrange(101, 1000) for _ in range(2)))
            cells = [self.seen(self.money(), in_table=True, is_value=True), self.seen(identifier, in_table=True)]
            cells.append(self.seen(f"{self.number(99)}*{self.number(99)}*{self.number(99)}", in_table=True))
            rows.append(f"| {noun} | {' | '.join(cells)} |")
        return "\n".join(rows)

    def ambiguous(self) -> str:
        """What Markdown and its author may both mean in another way, and only a warning can save."""
        noun, number = self.draw.choice(self.language.nouns), self.number()
        if self.draw.random() < 0.5:
            return f"{self.seen(f'> {number}')} kg: {noun}"
        return f"[{noun}]: {self.seen(str(number))}"


def text(seed: int) -> Text:
    """A text of a page or so, with a table. One in a hundred has a line that is ambiguous."""
    draw = random.Random(seed)
    written = Text(draw.choice(list(LANGUAGES)), draw)
    kinds: list[Callable[[], str]] = [written.paragraph, written.heading, written.clauses, written.bullets, written.column_sum]
    parts = [*draw.choices(kinds, k=draw.randint(3, 6)), written.table, *[written.ambiguous] * (seed % 100 == 0)]
    draw.shuffle(parts)
    for part in [written.paragraph, *parts, written.signature]:
        written.blocks.append(part())
    return written
