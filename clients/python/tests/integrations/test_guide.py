"""Runs the examples of the how-to guide."""

import re
import runpy
from pathlib import Path

import pytest

from tests.conftest import REPOSITORY

GUIDE = (REPOSITORY / "docs/how-to/frameworks.md").read_text()
SETUP, *EXAMPLES = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)


@pytest.mark.parametrize("position", range(4))
def test_example_prints_its_comment(
    position: int,
    atoll_url: str,
    collection_name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("ATOLL_URL", atoll_url)
    script = tmp_path / "example.py"
    script.write_text((SETUP + EXAMPLES[position]).replace('"library"', repr(collection_name)))
    runpy.run_path(str(script))
    [expected] = re.findall(r"^print\(.*  # (.*)$", EXAMPLES[position], re.MULTILINE)
    assert capsys.readouterr().out.strip() == expected
