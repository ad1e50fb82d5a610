"""Tests that the CI script fails if a step fails or if a test is skipped unexpectedly."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from nodes import until

CI = Path(__file__).resolve().parents[2] / ".ci"
# These CI steps are replaced by stubs, while the script's real main() runs.
STEPS = """install_system lint_python lint_cpp type_check analyse_cpp native
readme_tests checked_pytest build_packages wheel_without_compiler oldest_protobuf
demo bash pytest python install_debian install_package micromamba test_with make cmake commit"""


def run_ci(broken="", script="run", parts="", cache="$work/cache"):
    stubs = "".join(f"{name}() {{ :; }}\n" for name in STEPS.split())
    stubs += 'install_python() { touch "$work/build-tools.txt"; }\n'
    script = f'source "{CI}/{script}"\ncache={cache}\n{stubs}{broken}\nmain {parts}'
    environment = {name: value for name, value in os.environ.items() if name != "KVSTORE_ENGINES"}
    command = ["bash", "-c", script]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


def test_it_passes_if_every_step_does():
    done = run_ci()
    assert (done.returncode, "=== all passed" in done.stdout) == (0, True), done.stderr


def test_the_summary_has_the_peak_use_of_the_disk():
    growth = r'disk_used_mb() { echo 500; }; demo() { printf "%s\n" 1700 900 >>"$work/disk"; }'
    assert " 1200 MB of disk at the peak" in run_ci(growth).stdout


def test_ci_samples_the_tests_that_the_long_check_runs_whole():
    script = f"""
        eval "$(sed -n '/^checked_pytest()/,/^}}/p' '{CI}/run')"
        commit() {{ echo abc; }}
        pytest() {{ echo "pytest ${{*:5}}"; }}"""
    sampled, whole = (
        re.findall("^pytest (.*)", run_ci(script, *how).stdout, re.MULTILINE)
        for how in (["run"], ["long", "tables"])
    )
    assert len(whole) == 3
    assert sampled == [f"--sample=abc {arguments}" for arguments in whole]


def test_the_workflows_cache_key_names_the_scripts_folders(tmp_path):
    jobs = yaml.safe_load((CI.parent / ".github/workflows/ci.yml").read_text())["jobs"]
    (step,) = (each for each in jobs["check"]["steps"] if each.get("id") == "cache")
    command = ["bash", "-c", step["run"].replace("${{ matrix.part }}", "engines")]
    environment = os.environ | {"GITHUB_OUTPUT": str(output := tmp_path / "output")}
    subprocess.run(command, cwd=CI.parent, env=environment, check=True)
    _, releases, engines = output.read_text().strip().split("-")
    run_ci(parts="engines", cache=tmp_path / "cache")
    assert set(os.listdir(tmp_path / "cache")) == {f"releases-{releases}", f"engines-{engines}"}


def steps_of(done):
    assert done.returncode == 0, done.stderr
    return set(re.findall("^=== (.*)$", done.stdout, re.MULTILINE))


def test_the_parts_alone_run_the_steps_of_the_whole():
    python, native, engines = (
        steps_of(run_ci(parts=each)) for each in ("python", "native", "engines")
    )
    assert python | native | engines == steps_of(run_ci()) | {"the package"}
    assert python & native == {"system packages", "python tools", "times", "all passed"}
    assert [step for step in python | native if "vLLM" in step] == []
    unknown = run_ci(parts="python pyhton")
    assert (unknown.returncode, unknown.stdout) == (2, "")


def test_the_engines_are_set_up_once_for_their_pins_and_again_after_a_failure(tmp_path):
    def sets_up(broken=""):
        return "the newest vLLM's set-up" in run_ci(broken, parts="engines", cache=tmp_path).stdout

    assert sets_up("install_vllm() { false; }")
    assert [sets_up(), sets_up(), sets_up("newest_vllm=9.9.9")] == [True, False, True]


@pytest.mark.parametrize(
    "broken",
    [
        "bash() { return 1; }",  # This stub fails the engines' setup.
        'python() { [ "$1" != tests/support/releases.py ]; }',
        "analyse_cpp() { return 1; }",
        'native() { [ "$1" != all ]; }',
        'make() { [ "${*: -1}" != "SEEDS=--seed 1 --count 2" ]; }',
        'native() { [ "$1 $2" != "check address,undefined" ]; }',
        'checked_pytest() { [ -z "${KVSTORE_VLLM_PYTHON-}" ]; }',
    ],
)
def test_a_failed_step_fails_it_also_in_the_background(broken, monkeypatch):
    monkeypatch.delenv("KVSTORE_VLLM_PYTHON", raising=False)
    done = run_ci(broken)
    assert done.returncode != 0
    assert "all passed" not in done.stdout


def test_one_run_names_every_failed_test_step_but_a_quick_check_ends_it():
    broken = "readme_tests() { false; echo went on; }; demo() { false; }"
    done = run_ci(broken)
    assert re.findall("FAILED: (.*)", done.stdout) == ["README's test command", "demo"]
    assert (done.returncode, "went on" in done.stdout) == (1, False)
    assert "README" not in run_ci("type_check() { false; }").stdout


def test_a_failed_run_leaves_nothing_running(tmp_path):
    (pids := tmp_path / "pids").touch()
    done = run_ci(f"""
        prepare() {{ env -i sleep 100 & echo $! >>'{pids}'; wait; }}
        analyse_cpp() {{
            (setsid sh -c 'echo $$; exec sleep 100' >>'{pids}' 2>&1 &)
            until [ "$(wc -l <'{pids}')" = 2 ]; do sleep 0.01; done
            false
        }}""")
    assert done.returncode == 1
    for pid in pids.read_text().split():
        until(lambda pid=pid: not os.path.exists(f"/proc/{pid}/exe"))


@pytest.mark.slow
def test_the_long_check_runs_all_parts_or_those_that_are_named():
    parts = {"engines", "peers", "soaks", "races", "drill", "simulation", "hosts", "aarch64"}

    def steps(done):
        return parts & steps_of(done)

    assert steps(run_ci(script="long")) == parts
    assert run_ci("make() { return 1; }", "long", "simulation").returncode == 1
    assert run_ci('native() { [ "$2" != thread ]; }', "long", "races").returncode == 1
    assert steps(run_ci(script="long", parts="peers aarch64")) == {"peers", "aarch64"}
    assert run_ci("checked_pytest() { return 1; }", "long", "soaks").returncode == 1
    for engine in ("vllm", "sglang"):
        for status in (0, 1):
            tests = f"pytest() {{ return {status}; }}; checked_pytest() {{ pytest; }}"
            assert run_ci(tests, "long", f"release {engine} 9.9.9").returncode == status
    unknown = run_ci(script="long", parts="peers pears")
    assert (unknown.returncode, unknown.stdout, "one of: tables" in unknown.stderr) == (
        2,
        "",
        True,
    )


@pytest.mark.parametrize(
    ("module", "test", "message", "variable", "code"),
    [
        ("transport.test_transport", "test_any[tcp6]", "this machine has no [::1]", "", 0),
        ("transport.test_transport", "test_any[tcp6]", "another reason", "", 1),
        ("transport.test_transport", "test_any[ucx]", "this machine has no [::1]", "", 1),
        ("engines.test_vllm", "test_any", "no vLLM", "", 0),
        ("engines.test_transformers", "test_any", "no vLLM", "", 0),
        ("engines.test_peers_sglang", "test_any", "no SGLang", "", 1),
        ("engines.test_vllm", "test_any", "no vLLM", "KVSTORE_VLLM_PYTHON", 1),
    ],
)
def test_only_named_tests_may_skip(tmp_path, module, test, message, variable, code):
    report = tmp_path / "junit.xml"
    report.write_text(
        f'<a><testcase classname="tests.{module}" name="{test}">'
        f'<skipped message="{message}"/></testcase></a>'
    )
    environment = {name: value for name, value in os.environ.items() if "KVSTORE" not in name}
    environment |= {variable: "set"} if variable else {}
    done = subprocess.run([sys.executable, CI / "skips.py", report], env=environment)
    assert done.returncode == code


@pytest.mark.parametrize(("workflow", "script"), [("ci", "run"), ("nightly", "long")])
def test_the_workflows_run_every_part(workflow, script):
    jobs = yaml.safe_load((CI.parent / f".github/workflows/{workflow}.yml").read_text())["jobs"]
    known = re.search("one of: (.*)", run_ci(script=script, parts="?").stderr)[1]
    assert jobs["check"]["strategy"]["matrix"]["part"] == known.split()
