"""Takes the drill's full cluster through ordinary days, as the manual describes them.

The script waits for the verdict after each step, and Prometheus evaluates the shipped alerts. No
alert may fire. In the end, a rollout with a bad flag must stop at its first node.
"""

import json
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from etcd import DIRECT
from nodes import until
from sites import NODES
from test_drill import check_drill
from test_drill_seeds import PINNED, Seeded

IDLE_S, WAIT_S = 600, 90
ALERTS = Path(__file__).parents[2] / "deploy" / "alerts.yaml"
PROMETHEUS = "127.0.0.1:9090"


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus")
def test_ordinary_days_are_quiet_and_a_bad_flag_stops_a_rollout(tmp_path, capsys):
    check_drill(__file__, tmp_path, capsys, timeout_s=1700)


class Prometheus:
    """Runs Prometheus with the shipped alerts. Its targets follow the site's daemons."""

    def __init__(self, site):
        self._site, self._targets = site, site.folder / "targets.json"
        self.update_targets()
        found = {"files": [str(self._targets)], "refresh_interval": "5s"}
        config = {
            "global": {"scrape_interval": "10s", "evaluation_interval": "10s"},
            "rule_files": [str(ALERTS)],
            "scrape_configs": [{"job_name": "kvstore", "file_sd_configs": [found]}],
        }
        (file := site.folder / "prometheus.json").write_text(json.dumps(config))
        flags = [f"--config.file={file}", f"--storage.tsdb.path={site.folder / 'prometheus'}"]
        with (site.folder / "prometheus.log").open("w") as log:
            words = ["prometheus", *flags, f"--web.listen-address={PROMETHEUS}"]
            process = site.enter_context(subprocess.Popen(words, stderr=log))
        site.callback(process.kill)
        until(self._has_scraped, 90)

    def update_targets(self):
        targets = [daemon.metrics for daemon in self._site.daemons()]
        self._targets.write_text(json.dumps([{"targets": targets}]))

    def _has_scraped(self):
        with suppress(OSError):
            return len(self._query("kvstore_healthy")) == len(self._site.masters)
        return False

    def _query(self, query):
        with DIRECT.open(
            f"http://{PROMETHEUS}/api/v1/query", f"query={query}".encode(), 10
        ) as page:
            return [series["metric"] for series in json.load(page)["data"]["result"]]

    def fired(self):
        """Returns the names of the alerts that have fired so far."""
        series = self._query('last_over_time(ALERTS{alertstate="firing"}[1h])')
        return sorted({labels["alertname"] for labels in series})


class Quiet(Seeded):
    def run(self):
        site = self.site
        self.fill()
        self.owner = site.connect(PINNED)
        self.set_pins()
        prometheus = Prometheus(site)
        self.say(f"rollout: {self.roll_out(site.daemons())} daemons restarted")
        site.add_node(NODES)
        prometheus.update_targets()
        self.wait("scale-out")
        site.command("drain", site.nodes[0].address, timeout_s=120)
        assert site.nodes.pop(0).stop() == 0
        prometheus.update_targets()
        self.wait("drain")
        self.check_pins("drain")
        self.close()
        end, causes = time.monotonic() + IDLE_S, set()
        while time.monotonic() < end:
            causes |= {
                f"{each.cause} {each.subject} {each.detail}" for each in self.verdicts.problems()
            }
            time.sleep(2)
        self.say(f"{IDLE_S} idle seconds: the verdict has named {sorted(causes)}", not causes)
        fired = prometheus.fired()
        self.say(f"alerts that have fired: {fired}", not fired)
        self.sum_up()
        restarted = self.roll_out(site.nodes, bad_flag=True)
        self.say(f"a bad flag: the rollout has stopped after {restarted} node", restarted == 1)

    def wait(self, step, expected=0):
        began, code, said = time.monotonic(), 0, "healthy"
        words = ("stat", "--check", "--wait", str(WAIT_S), "--connect", self.site.address)
        try:
            self.site.command(*words, timeout_s=2 * WAIT_S)
        except subprocess.CalledProcessError as error:
            code, said = error.returncode, " ".join(error.stdout.splitlines()[:2])
        self.say(f"{step}: after {time.monotonic() - began:.0f} s: {said}", code == expected)
        return code == 0

    def roll_out(self, daemons, bad_flag=False):
        """Restarts the daemons until the verdict is bad, and returns how many it has restarted."""
        for count, daemon in enumerate(daemons, 1):
            assert daemon.stop() == 0
            if bad_flag:
                with pytest.raises(AssertionError, match="did not start"):
                    daemon.start_with(token_file=self.site.folder / "missing")
            else:
                daemon.start()
            if not self.wait(f"restart of {daemon.name}", expected=int(bad_flag)):
                return count
        return len(daemons)


if __name__ == "__main__":
    Quiet.main(Path(sys.argv[1]))
