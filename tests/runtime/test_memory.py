"""The memory limit is found in the cgroup layouts of Docker, Kubernetes and systemd, with cgroup v1 and v2."""

import pytest

from broker.runtime.memory import free_memory, memory_limit

MIB = 2**20
NONE_IN_V1 = 9223372036854771712
V2 = "30 23 0:26 {} /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = (
    "37 36 0:33 {0} /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n"
    "40 36 0:36 {0} /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n"
    "46 36 0:42 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n"
)
LAYOUTS = {
    "v2 container": ("0::/", V2.format("/"), {"memory.max": 256 * MIB}, 256 * MIB),
    "v2 without a limit": ("0::/", V2.format("/"), {"memory.max": "max"}, None),
    "v2 service in a smaller slice": (
        "0::/a.slice/b.service",
        V2.format("/"),
        {"a.slice/memory.max": 300 * MIB, "a.slice/b.service/memory.max": 900 * MIB, "c.slice/memory.max": MIB},
        300 * MIB,
    ),
    "v2 with an escaped name": (
        "0::/a\\x2db/c",
        V2.format("/a\\134x2db"),
        {"memory.max": "max", "c/memory.max": 64 * MIB},
        64 * MIB,
    ),
    "v2 outside the mounted part": ("0::/../other", V2.format("/"), {"memory.max": MIB}, None),
    "v1 container": (
        "4:memory:/docker/1f\n1:cpu:/other\n0::/",
        V1.format("/docker/1f"),
        {"memory/memory.limit_in_bytes": 256 * MIB},
        256 * MIB,
    ),
    "v1 container in a limited pod": (
        "4:memory:/pod/1f",
        V1.format("/pod/1f"),
        {
            "memory/memory.limit_in_bytes": NONE_IN_V1,
            "memory/memory.stat": f"cache 1\nhierarchical_memory_limit {512 * MIB}\nhierarchical_memsw_limit 5",
        },
        512 * MIB,
    ),
    "v1 without a limit": ("4:memory:/", V1.format("/"), {"memory/memory.limit_in_bytes": NONE_IN_V1}, None),
    "no cgroup is mounted": ("0::/", "", {}, None),
}


def write_layout(root, cgroup, mounts, files):
    files = {f"sys/fs/cgroup/{name}": content for name, content in files.items()}
    for name, content in {"proc/self/cgroup": cgroup, "proc/self/mountinfo": mounts, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n")


@pytest.mark.parametrize(("cgroup", "mounts", "files", "expected"), LAYOUTS.values(), ids=LAYOUTS)
def test_the_lowest_limit_that_applies_is_found(tmp_path, cgroup, mounts, files, expected):
    write_layout(tmp_path, cgroup, mounts, files)
    assert memory_limit(tmp_path) == expected


USES = {
    "no limit": ("0::/", V2, {"memory.max": "max", "memory.current": 900}, 2048),
    "a limit above the machine's memory": ("0::/", V2, {"memory.max": 9000, "memory.current": 900}, 2048),
    "v2 with caches and a tmpfs": (
        "0::/",
        V2,
        {
            "memory.max": 1000,
            "memory.current": 900,
            "memory.stat": "file 530\nshmem 500\nactive_file 10\ninactive_file 20\nslab_reclaimable 4",
        },
        134,
    ),
    "v2 beside a large service": (
        "0::/a/b",
        V2,
        {"a/memory.max": 1000, "a/memory.current": 950, "a/b/memory.max": 500, "a/b/memory.current": 100},
        50,
    ),
    "v1 with caches": (
        "4:memory:/",
        V1,
        {
            "memory/memory.limit_in_bytes": 1000,
            "memory/memory.usage_in_bytes": 900,
            "memory/memory.stat": "active_file 1\ntotal_active_file 10\ntotal_inactive_file 20",
        },
        130,
    ),
}


@pytest.mark.parametrize(("cgroup", "mounts", "files", "expected"), USES.values(), ids=USES)
def test_free_memory_is_the_least_that_the_machine_or_a_cgroup_has_left(tmp_path, cgroup, mounts, files, expected):
    write_layout(tmp_path, cgroup, mounts.format("/"), files)
    (tmp_path / "proc/meminfo").write_text("MemFree:        1 kB\nMemAvailable:   2 kB\n")
    assert free_memory(tmp_path) == expected


def test_a_system_without_proc_has_no_limit(tmp_path):
    assert memory_limit(tmp_path) is None
    assert free_memory(tmp_path) is None
