"""Install the wheel beside other versions of its dependencies, and test it there, outside of the checkout.

    python3 tests/installations/run.py {oldest,newest,notebook} [PYTEST OPTIONS]

This script needs uv, and no other package.
"""

import argparse
import json
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHON = (ROOT / ".python-version").read_text().strip()
TEST_TOOLS = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")
TESTS = ("tests/installations/smoke.py", "tests/compatibility", "tests/lm/data/test_huggingface.py")
NEEDS_DATASETS = "tests/lm/data/test_huggingface.py::test_training_split_matches_the_datasets_library"
NOTEBOOK_TESTS = ("tests/integrations/test_notebooks.py",)


class Environment:
    """A new virtual environment in `folder`, in which all commands run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.python = folder / ".venv" / "bin" / "python"
        self.run("uv", "venv", "-q", "--no-project", "--python", PYTHON, ".venv")

    def run(self, *command: str | Path) -> None:
        """Run a command, and exit if it fails."""
        if status := subprocess.run(command, cwd=self.folder).returncode:
            raise SystemExit(f"exit status {status}: {' '.join(map(str, command))}")

    def install(self, *arguments: str | Path) -> None:
        """Run `uv pip install`."""
        self.run("uv", "pip", "install", "-q", "--python", self.python, *arguments)

    def versions(self) -> dict[str, str]:
        """Return the version of each installed package."""
        listed = subprocess.check_output(["uv", "pip", "list", "-q", "--format=json", "--python", self.python])
        return {each["name"]: each["version"] for each in json.loads(listed)}


def build_wheel(environment: Environment) -> Path:
    """Build the wheel from a copy of the checkout, and leave only the tests and their files in that copy."""
    folder = environment.folder
    ignore = shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "__pycache__")
    shutil.copytree(ROOT, folder, ignore=ignore, dirs_exist_ok=True)
    environment.run("uv", "build", "-q", "--wheel", "--python", environment.python)
    for name in ("peer", "cli", "build", "peerloom.egg-info"):
        shutil.rmtree(folder / name)
    (wheel,) = folder.glob("dist/*.whl")
    return wheel


def install_as_notebook(environment: Environment, wheel: Path) -> None:
    """Run the notebooks' first cell where only Jupyter is installed."""
    environment.install("pip", "ipykernel", "nbclient")
    (cell,) = {
        "".join(cell["source"])
        for notebook in ROOT.glob("examples/*.ipynb")
        for cell in json.loads(notebook.read_text())["cells"]
        if "install" in cell["metadata"].get("tags", ())
    }
    shutil.copy(wheel, environment.folder)  # as the user uploads it
    (environment.folder / "install.ipy").write_text(cell)
    environment.run(environment.python, "-m", "IPython", "install.ipy")
    if "peerloom" not in environment.versions():
        raise SystemExit("the notebook has not installed peerloom")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("versions", choices=("oldest", "newest", "notebook"))
    arguments, pytest_options = parser.parse_known_args()
    if shutil.which("uv") is None:
        raise SystemExit("this script needs uv; see https://docs.astral.sh/uv/getting-started/installation/")
    with tempfile.TemporaryDirectory(prefix="peerloom-") as folder:
        environment = Environment(Path(folder))
        wheel = build_wheel(environment)
        tests = [*TESTS, f"--deselect={NEEDS_DATASETS}"]
        if arguments.versions == "oldest":
            # The latest grpcio-tools, which hivemind requires, would raise grpcio and protobuf.
            environment.install("--resolution=lowest-direct", "-r", "pyproject.toml", "grpcio-tools>=1.86", wheel)
        elif arguments.versions == "newest":
            environment.install(wheel)
        else:
            install_as_notebook(environment, wheel)
            tests += NOTEBOOK_TESTS
        environment.run("uv", "pip", "check", "--python", environment.python)
        print(*(f"{name}=={version}" for name, version in environment.versions().items()), flush=True)
        environment.install(*TEST_TOOLS)
        # Other versions have other deprecation warnings.
        environment.run(environment.python, "-m", "pytest", "-o", "filterwarnings=ignore", *tests, *pytest_options)


if __name__ == "__main__":
    main()
