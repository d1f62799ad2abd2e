"""Runs the `atoll` binary against one collection."""

import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .conftest import REPOSITORY

TIMEOUT_SECONDS = 300


@dataclass
class CommandLine:
    url: str
    collection: str
    # The working directory, which also receives the checkpoints.
    directory: Path

    def start(self, *arguments: str, **environment: str) -> subprocess.Popen[str]:
        binary = Path(os.environ.get("ATOLL_BIN_DIR") or REPOSITORY / "target/debug") / "atoll"
        return subprocess.Popen(
            [str(binary.resolve()), "--url", self.url, *arguments, "--collection", self.collection],
            cwd=self.directory,
            env={**os.environ, "XDG_STATE_HOME": str(self.directory), **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, status: int = 0, **environment: str) -> tuple[str, str]:
        """Checks the exit status, and returns standard output and standard error."""
        with self.start(*arguments, **environment) as process:
            try:
                stdout, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
            finally:
                process.kill()
        assert process.returncode == status, stdout + stderr
        assert "panicked" not in stderr, stderr
        return stdout, stderr

    def load(self, *arguments: str, status: int = 0, **environment: str) -> Any:
        """Runs `atoll import`, and returns its JSON report."""
        return json.loads(self.run("import", *arguments, "--json", status=status, **environment)[0])
