"""Runs the scripts of docs/uses/firmware.md from the guide's own text, without a hub."""

import hashlib
import shutil
import signal
import subprocess
import sys
from itertools import count

import pytest

from tests.docs.device import DAY, NIGHT, Device
from tests.docs.rig import ALTERED, FELL_BACK, PROMOTED, REPLAYED, UNSIGNED, Pipeline

pytestmark = pytest.mark.slow

REBOOTING = 75
POSTPONED = 76
HEADER_BYTES = 512


@pytest.fixture(scope="module")
def pipeline(tmp_path_factory):
    return Pipeline(tmp_path_factory.mktemp("pipeline"))


@pytest.fixture
def sign(pipeline):
    return pipeline.sign


@pytest.fixture
def device(tmp_path, pipeline):
    return Device(tmp_path, pipeline.image)


def status(device, bundle, **variables):
    return device.install(bundle, **variables).returncode


def refusal(device, bundle, **variables):
    """Return the reason for which the installer fails."""
    done = device.install(bundle, **variables)
    assert (done.returncode, device.is_rebooting) == (1, False)
    return done.stderr.splitlines()[-1]


def boots(device, bundle):
    """Boot three times, and return the installer's status in each boot."""
    statuses = []
    for _ in range(3):
        statuses.append(status(device, bundle))
        assert device.is_rebooting == (statuses[-1] == REBOOTING)
        device.reset()
    return statuses


def test_a_good_image_is_flashed_once_and_stays(device, sign):
    assert boots(device, sign("good 2")) == [REBOOTING, 0, 0]
    assert (device.firmware, device.flashes) == ("good 2", 1)
    assert boots(device, sign("good 1")) == [REBOOTING, 0, 0]


def test_a_bad_image_is_flashed_once_and_does_not_block_the_next(device, sign):
    assert boots(device, sign("bad")) == [REBOOTING, 1, 1]
    assert refusal(device, sign("bad")) == FELL_BACK
    assert (device.firmware, device.flashes) == ("good 1", 1)
    assert boots(device, sign("good 2")) == [REBOOTING, 0, 0]


def test_a_failed_flash_does_not_reboot_and_is_tried_again(device, sign):
    (device.board / "worn").touch()
    assert boots(device, bundle := sign("good 2")) == [5, 5, 5]
    (device.board / "worn").unlink()
    assert boots(device, bundle) == [REBOOTING, 0, 0]


@pytest.mark.parametrize("record", ["tried.new", "accepted.new"])
def test_an_attempt_that_cannot_be_recorded_is_not_booted(device, sign, record):
    (device.state / record).symlink_to("/dev/full")
    assert boots(device, sign("good 2")) == [1, 1, 1]
    assert device.firmware == "good 1"


def test_a_bad_image_that_is_sent_during_a_reboot_leaves_a_slot_that_boots(device, sign):
    device.install(sign("good 2"))
    device.reset()
    assert boots(device, sign("bad")) == [REBOOTING, 1, 1]
    assert device.firmware == "good 2"


def test_a_power_cut_during_the_first_boot_counts_as_a_bad_image(device, sign):
    device.install(bundle := sign("good 2"))
    device.reset()
    device.reset()
    assert boots(device, bundle) == [1, 1, 1]


@pytest.mark.parametrize(
    ("loses_power", "firmware", "outcome", "running"),
    [
        (True, "good 2", 0, "good 2"),
        pytest.param(True, "bad", 1, "good 1", marks=pytest.mark.extended),
        pytest.param(False, "good 2", 0, "good 2", marks=pytest.mark.extended),
        pytest.param(False, "bad", 1, "good 1", marks=pytest.mark.extended),
    ],
)
def test_a_power_cut_or_a_kill_at_any_step_changes_no_outcome(
    tmp_path, pipeline, loses_power, firmware, outcome, running
):
    older, bundle = pipeline.sign("good 0"), pipeline.sign(firmware)
    for steps in count():
        device = Device(tmp_path / str(steps), pipeline.image)
        device.interrupt_after(steps)
        if status(device, bundle) != -signal.SIGKILL:
            break
        if loses_power:
            device.reset()
        assert boots(device, bundle)[1:] == [outcome, outcome], steps
        assert device.firmware == running
        assert device.flashes <= 2
        assert refusal(device, older) == REPLAYED
    assert steps == 14


# Signatures.


@pytest.mark.parametrize("time", [DAY, NIGHT])
def test_a_file_that_is_not_a_signed_bundle_of_the_stage_fails_at_once(device, sign, tmp_path, time):
    device.set_clock(time)
    earlier, bundle, canary = sign("good 0"), sign("good 2"), sign("good 2", "canary")
    serials = [one.split()[1] for one in (earlier, bundle)]
    for file, reason in [
        (b"", UNSIGNED),
        (b"good 2", UNSIGNED),
        (b"good 2" * 1000, UNSIGNED),
        (Pipeline(tmp_path / "stranger").sign("good 2"), UNSIGNED),
        (canary.replace(b"canary", b"stable"), UNSIGNED),
        (earlier.replace(*serials), UNSIGNED),
        (bundle.replace(b" 2.0", b" 3.0"), UNSIGNED),
        (bundle.replace(b"good 2", b"good 3"), ALTERED),
        (bundle[:-1], ALTERED),
        (bundle + earlier, ALTERED),
        (canary, PROMOTED),
    ]:
        assert refusal(device, file) == reason
    assert device.flashes == 0
    assert status(device, earlier) in (POSTPONED, REBOOTING), "a refused file must not raise the serial"


def test_a_rollback_must_be_signed_again(device, sign):
    first = sign("good 1")
    boots(device, sign("good 2"))
    assert refusal(device, first) == REPLAYED
    assert boots(device, sign("good 1")) == [REBOOTING, 0, 0]


def test_a_build_that_was_rolled_back_before_the_window_cannot_be_replayed(device, sign):
    device.set_clock(DAY)
    assert status(device, withdrawn := sign("good 2")) == POSTPONED
    assert status(device, sign("good 1")) == 0
    assert refusal(device, withdrawn) == REPLAYED
    device.set_clock(NIGHT)
    assert boots(device, withdrawn) == [1, 1, 1]
    assert device.flashes == 0


def test_an_old_bundle_of_the_running_image_succeeds_and_does_not_lower_the_serial(device, sign):
    running, skipped, bad = sign("good 1"), sign("good 2"), sign("bad")
    boots(device, bad)
    assert status(device, running) == 0
    assert refusal(device, skipped) == REPLAYED


def test_a_canary_that_joins_the_fleet_goes_back_only_for_a_new_signature(device, sign):
    stable = sign("good 1")
    device.install(canary := sign("good 2", "canary"), STAGE="canary")
    device.reset()
    assert status(device, canary, STAGE="canary") == 0
    assert refusal(device, stable) == REPLAYED
    assert boots(device, sign("good 1")) == [REBOOTING, 0, 0]


def test_an_image_that_cannot_verify_its_bundle_is_not_kept(device, sign, tmp_path):
    device.install(bundle := sign("good 2"))
    device.reset()
    shutil.copy(Pipeline(tmp_path / "stranger").image / "firmware.pub", device.image)
    assert (device.firmware, refusal(device, bundle)) == ("good 2", UNSIGNED)
    device.reset()
    assert device.firmware == "good 1"


def test_an_image_that_changes_while_it_is_postponed_is_not_flashed(device, sign):
    device.set_clock(DAY)
    bundle = sign("good 2")
    assert status(device, bundle) == POSTPONED
    (device.state / "firmware.bin").write_bytes(bundle.replace(b"good 2", b"good 3"))
    device.set_clock(NIGHT)
    done = device.script("install.sh", "firmware.bin", hashlib.sha256(bundle).hexdigest())
    assert (done.returncode, done.stderr.strip(), device.flashes) == (1, ALTERED, 0)


def test_a_path_that_is_replaced_after_the_check_does_not_change_what_is_flashed(device, sign):
    (device.state / "next").write_bytes(sign("good 3"))
    device.before("slot-hash", "mv next firmware.bin")
    assert status(device, sign("good 2")) == REBOOTING
    device.reset()
    assert device.firmware == "good 2"


def test_an_image_that_is_edited_after_the_check_is_not_booted(device, sign):
    device.before("slot-hash", "echo more >> firmware.bin")
    assert refusal(device, sign("good 2")) == "the slot did not get the image that was signed"
    device.reset()
    assert device.firmware == "good 1"


# The window.


@pytest.mark.parametrize(
    ("window", "inside", "outside"),
    [
        ("0800-0930", ["0800", "0929"], ["0759", "0930"]),
        ("2300-0100", ["2300", "0000", "0059"], ["2259", "0100"]),
        ("", ["0000", "2359"], []),
    ],
)
def test_flashing_begins_only_in_the_window(device, sign, window, inside, outside):
    bundle = sign("good 2")
    for time in outside + inside:
        device.set_clock(time)
        assert status(device, bundle, WINDOW=window) == (POSTPONED if time in outside else REBOOTING), time
    assert device.flashes == len(inside)


@pytest.mark.parametrize("window", ["2-4", "02:00-04:00", "0200", "2200-2400"])
def test_a_malformed_window_fails(device, sign, window):
    assert refusal(device, sign("good 2"), WINDOW=window) == f"WINDOW is {window}, but must look like 2300-0400"


def test_retries_outside_the_window_do_not_hash_the_image_but_a_new_file_is_checked(device, sign):
    device.set_clock(DAY)
    bundle = sign("good 2")
    assert [status(device, bundle) for _ in range(3)] == [POSTPONED] * 3
    assert device.hashings == 1
    assert refusal(device, bundle + b"more") == ALTERED


@pytest.mark.parametrize(("newest", "outcome"), [("good 2", 0), ("good 3", POSTPONED)])
def test_a_new_image_is_kept_outside_the_window(device, sign, newest, outcome):
    device.install(sign("good 2"))
    device.reset()
    device.set_clock(DAY)
    assert status(device, sign(newest)) == outcome
    device.reset()
    assert device.firmware == "good 2"


def test_an_attempt_whose_reboot_has_not_come_by_the_end_of_the_window_is_made_again(device, sign):
    device.install(bundle := sign("good 2"))
    device.set_clock(DAY)
    assert status(device, bundle) == POSTPONED
    device.reset()
    assert device.firmware == "good 1"
    device.set_clock(NIGHT)
    assert boots(device, bundle) == [REBOOTING, 0, 0]


# The first boot.


def test_a_new_device_rebuilds_the_factorys_bundle_and_refuses_older_ones(device, sign):
    older, factory = sign("good 0"), sign("good 1")
    (device.state / "accepted").write_bytes(factory[:HEADER_BYTES])
    device.script("fill.sh")
    assert (device.state / "firmware.bin").read_bytes() == factory
    assert refusal(device, older) == REPLAYED


def test_a_slot_that_has_changed_does_not_fill_the_path(device, sign):
    (device.state / "accepted").write_bytes(sign("good 0")[:HEADER_BYTES])
    device.script("fill.sh")
    assert [one.name for one in device.state.iterdir()] == ["accepted"]


@pytest.mark.system
def test_systemd_accepts_the_unit(device, tmp_path):
    unit = tmp_path / "kiosk.service"
    unit.write_text(device.unit(sys.executable))
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert verified.returncode == 0
    assert unit.name not in verified.stderr
