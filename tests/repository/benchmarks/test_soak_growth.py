"""The soak's report distinguishes a leak from memory that is released in bursts."""

from bench.soak.growth import report_growth


def test_only_a_leak_raises_the_minimum(capsys) -> None:
    samples = [{"minute": n, "garbage": n % 10, "leak": n % 10 + n // 10} for n in range(60)]
    samples[0]["stopped"] = 7
    report_growth(samples)
    assert [" ".join(line.split()) for line in capsys.readouterr().out.strip().splitlines()] == [
        "lowest from minute 0.0 10.0 20.0 30.0 40.0 50.0 peak",
        "garbage 0.0 0.0 0.0 0.0 0.0 0.0 9.0",
        "leak 0.0 1.0 2.0 3.0 4.0 5.0 14.0",
        "stopped 7.0 - - - - - 7.0",
    ]


def test_single_sample_is_reported(capsys) -> None:
    report_growth([{"minute": 0, "threads": 3}])
    assert capsys.readouterr().out.split()[-3:] == ["threads", "3.0", "3.0"]
