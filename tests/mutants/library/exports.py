"""The checks that keep an import from losing or misplacing data, broken on purpose."""

from tests.app.export.test_importer import test_a_bad_file_is_refused_with_its_line_number as refuses
from tests.mutants.runner import Mutant, fails, rewriting
from tests.protocol.state.test_stream import test_a_malformed_tree_is_refused_despite_matching_roots as forges

MUTANTS = (
    Mutant(
        "import: a truncated export is accepted",
        "A cluster starts only from a complete file (decision 0114).",
        "bftkit.node.backup.from_export:_ExportReader.lines",
        rewriting("if not isinstance(line, EndLine) or", "if not isinstance(line := EndLine(True), EndLine) or"),
        fails(refuses, "truncated"),
    ),
    Mutant(
        "import: lines that a filter dropped go unnoticed",
        "A cluster starts only from a complete file (decision 0114).",
        "bftkit.node.backup.from_export:_ExportReader.lines",
        rewriting("line.lines not in (None, count)", "False"),
        fails(refuses, "lost line"),
    ),
    Mutant(
        "import: a second line overwrites a row",
        "An import drops no line (decision 0114).",
        "bftkit.app.export.importer:RowImporter._add_row",
        rewriting("self._state.read(field.row_of(key)) is not None", "False"),
        fails(refuses, "duplicate key"),
    ),
    Mutant(
        "start file: row digests are trusted",
        "Exports, queries and proofs show the same rows of a first state.",
        "bftkit.protocol.state.stream:_verify_subtree",
        rewriting("if node.slots !=", "if False and node.slots !="),
        fails(forges, "proof of another value"),
    ),
    Mutant(
        "start file: a key may occur twice",
        "Exports, queries and proofs show the same rows of a first state.",
        "bftkit.protocol.state.stream:_verify_subtree",
        rewriting("key >= end", "key > end"),
        fails(forges, "two values for a key"),
    ),
    Mutant(
        "start file: inner keys are trusted",
        "Exports, queries and proofs show the same rows of a first state.",
        "bftkit.protocol.state.stream:_verify_subtree",
        rewriting(".keys[0] != key", ".keys[0] > key"),
        fails(forges, "row that no search finds"),
    ),
)
