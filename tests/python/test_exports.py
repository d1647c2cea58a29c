"""Slides, sheets, pictures and right-to-left text, as other programs read them."""

import base64
import io
import subprocess

import docx
import openpyxl
import pptx
import pypdf
import pytest
from harness import testbed
from harness.services import SETTINGS, Services
from PIL import Image

CURRENCIES = ["ARS", "AUD", "BRL", "CAD", "CHF", "CLP", "COP", "EUR", "GBP", "MXN", "USD"]
DECK = """# Plan
For the board
---
**Slide 1: Problem**
- Sales fell
  1. in May
  2. in June
Notes: Pause here.
---
## Costs

| Item | Cost |
|---|--:|
| Milk | 1,200 |
"""


@pytest.fixture(scope="module")
def services(binary):
    with testbed.start_node(binary, SETTINGS) as node:
        yield Services.of(node)


def picture(kind, size=(40, 20)):
    file = io.BytesIO()
    Image.new("RGB", size, "teal").save(file, kind)
    return file.getvalue()


def embedded(file):
    return f"![Logo](data:image/png;base64,{base64.b64encode(file).decode()})"


def test_a_deck_has_layouts_titles_bullets_tables_and_notes(services):
    opening, problem, costs = pptx.Presentation(io.BytesIO(services.export(DECK, "pptx").body)).slides
    assert [slide.slide_layout.name for slide in (opening, problem, costs)] == ["Title Slide", "Title and Content", "Title Only"]
    assert opening.placeholders[0].text == "Plan"
    assert opening.placeholders[1].text.startswith("For the board")
    points = [(point.text, point.level) for point in problem.placeholders[1].text_frame.paragraphs]
    assert (problem.shapes.title.text, points) == ("Problem", [("Sales fell", 0), ("in May", 1), ("in June", 1)])
    assert problem.notes_slide.notes_text_frame.text == "Pause here."
    (table,) = (shape.table for shape in costs.shapes if shape.has_table)
    assert [[cell.text for cell in row.cells] for row in table.rows] == [["Item", "Cost"], ["Milk", "1,200"]]


def test_a_presentation_has_a_page_for_each_slide(services):
    file = services.export(DECK, "pdf", document_type="presentation")
    pages = pypdf.PdfReader(io.BytesIO(file.body)).pages
    assert [page.extract_text().split()[0] for page in pages] == ["Plan", "Problem", "Costs"]
    assert (pages[0].mediabox.width * 9, "Speaker notes" in file.warnings[0]) == (pages[0].mediabox.height * 16, True)
    assert services.export(DECK, "html", document_type="presentation").body.count(b'<section class="slide">') == 3


def test_a_full_slide_continues_and_loses_nothing(services):
    content = "## Long\n\n" + "word " * 900 + "\n\n| N |\n|---|\n" + "| row |\n" * 50
    deck = pptx.Presentation(io.BytesIO(services.export(content, "pptx").body))
    shapes = [shape for slide in deck.slides for shape in slide.shapes]
    assert sum(shape.text.count("word") for shape in shapes if shape.has_text_frame) == 900
    assert sum(len(shape.table.rows) - 1 for shape in shapes if shape.has_table) == 50
    assert max(shape.top + shape.height for shape in shapes) < deck.slide_height


def test_numbers_are_numbers_and_text_is_never_a_formula(services):
    texts = ["=1+1", "+SUM(A1)", "-2+3", "@x", "007"]
    content = "## Año: 1/2\n\n| 2026 | b |\n|---|---|\n| 1.234,50 € | 12 % |\n" + "".join(f"| {text} | 5 |\n" for text in texts)
    file = services.export(content + "\nSin IVA.", "xlsx")
    table, rest = openpyxl.load_workbook(io.BytesIO(file.body)).worksheets
    assert list(table.values) == [("2026", "b"), (1234.5, 0.12), *((text, 5) for text in texts)]
    assert {cell.data_type for row in table for cell in row} == {"s", "n"}
    assert (table.title, ("Sin IVA.",) in rest.values, file.warnings) == ("1 Año  1 2", True, [])


@pytest.mark.parametrize(("options", "price"), [({}, "1.200 €"), ({"language": "es"}, 1200)])
def test_a_number_with_two_readings_follows_the_callers_language_or_stays_text(services, options, price):
    content = "| Apartado | Precio | Tel. |\n|---|---|---|\n| 1.1 | 1.200 € | 600 123 456 |\n| 1.2 | 80 € | |"
    file = services.export(content, "xlsx", output_options=options)
    assert list(openpyxl.load_workbook(io.BytesIO(file.body)).active.values)[1:] == [("1.1", price, "600 123 456"), ("1.2", 80, None)]


def test_identifiers_and_the_numbers_of_lists_reach_a_workbook_as_written(services):
    table = "| Dato | Valor |\n|---|---|\n| DNI | 12.345.678 |\n| Ana | 600 123 456 |\n| Unidades | 1.250.000 |"
    file = services.export(f"{table}\n\n3. Precio\n7. Plazo", "xlsx", output_options={"language": "es-ES"})
    table, rest = openpyxl.load_workbook(io.BytesIO(file.body)).worksheets
    assert [value for _, value in table.values] == ["Valor", "12.345.678", "600 123 456", 1250000]
    assert (list(rest.values)[-2:], file.warnings) == ([("3. Precio",), ("7. Plazo",)], [])


def test_a_value_without_a_number_format_left_stays_text(services):
    cells = [f"{sign}5.{'5' * decimals} {unit}" for sign in ("", "+") for decimals in range(4, 14) for unit in CURRENCIES]
    file = services.export("| A |\n|---|\n" + "".join(f"| {cell} |\n" for cell in [*cells, "12.5 %"]), "xlsx")
    assert list(openpyxl.load_workbook(io.BytesIO(file.body)).active.values)[-1] == ("12.5 %",)


def test_a_turned_photograph_and_an_overfull_slide_give_warnings(services):
    exif, file = Image.Exif(), io.BytesIO()
    exif[0x112] = 6
    Image.new("RGB", (8, 4)).save(file, "JPEG", exif=exif)
    content = f"![Shop](data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()})\n\n| a |\n|---|\n| {'word ' * 900} |"
    assert [warning.split()[0] for warning in services.export(content, "pptx").warnings] == ["Photographs", "Titles"]


def test_embedded_pictures_are_kept(services):
    files = [picture("png"), picture("jpeg")]
    content = f"{embedded(files[0])}\n\n| A |\n|---|\n| {embedded(files[1])} |"
    word, slides, pdf, page, plain = (services.export(content, kind) for kind in ("docx", "pptx", "pdf", "html", "txt"))
    assert [(shape.width.pt, shape.height.pt) for shape in docx.Document(io.BytesIO(word.body)).inline_shapes] == [(30, 15)] * 2
    shapes = pptx.Presentation(io.BytesIO(slides.body)).slides[1].shapes
    assert [shape.image.blob for shape in shapes if hasattr(shape, "image")] == files
    assert [image.image.size for image in pypdf.PdfReader(io.BytesIO(pdf.body)).pages[0].images] == [(40, 20)] * 2
    assert page.body.count(b'<img src="data:image/') == 2
    assert [len(file.warnings) for file in (word, slides, pdf, page, plain)] == [0, 0, 0, 0, 1]


@pytest.mark.parametrize("file", [picture("png")[:60], picture("gif"), picture("png", (5000, 4000))], ids=["cut", "gif", "huge"])
def test_a_picture_that_cannot_be_kept_gives_a_warning(services, file):
    assert ["left out" in warning for warning in services.export(embedded(file), "pdf").warnings] == [True]


def test_a_wide_table_keeps_its_amounts_on_one_line_in_word(services):
    content = "| Item " + "| Month " * 13 + "|\n" + "|---" * 14 + "|\n| Sales " + "| 123,456.50 " * 13 + "|"
    tables = docx.Document(io.BytesIO(services.export(content, "docx").body)).tables
    amounts = [cell for table in tables for cell in table.rows[1].cells[1:]]
    assert len(amounts) == 13
    assert all(cell.width.pt > 5.5 * cell.paragraphs[0].runs[0].font.size.pt for cell in amounts)


def test_the_lines_of_an_address_stay_and_those_of_an_editor_are_joined(services):
    wrapped = ["Your order of the third of March left our warehouse on Monday, and it reaches", "Leeds within two days."]
    content = "Northfield Dairy\n12 Mill Lane\n\n" + "\n".join(wrapped)
    paragraphs = docx.Document(io.BytesIO(services.export(content, "docx").body)).paragraphs
    assert [paragraph.text for paragraph in paragraphs[-2:]] == ["Northfield Dairy\n12 Mill Lane", " ".join(wrapped)]


def test_right_to_left_text_check_marks_and_every_latin_letter_are_shown(services):
    content = "\n\n".join(["iPhone ارتفعت المبيعات هذا العام", "שלום עולם", "Hương ɗaya ✓ ✗ ✅"])
    paragraphs = docx.Document(io.BytesIO(services.export(content, "docx").body)).paragraphs[-3:]
    assert ["<w:bidi/>" in paragraph._p.xml for paragraph in paragraphs] == [True, True, False]
    assert b'dir="rtl"' in services.export(content, "html").body
    # One at a time, because pdftotext gives a page one direction.
    for line in content.split("\n\n")[1:]:
        file = services.export(line, "pdf")
        text = subprocess.run(["pdftotext", "-", "-"], input=file.body, capture_output=True, check=True).stdout.decode()
        assert (line in text, file.warnings) == (True, [])
