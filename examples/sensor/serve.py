"""Says whether a sensor's newest value lies far from the usual ones in its window (Hampel's test)."""

from statistics import median

DEVIATIONS_MAX = 5.0
MAD_TO_DEVIATION = 1.4826  # for normally distributed values
NOISE_MIN = 0.01  # as a share of the usual value, for a sensor that repeats one number


def answer(value: list[float]) -> str:
    usual = median(value)
    noise = max(MAD_TO_DEVIATION * median(abs(reading - usual) for reading in value), NOISE_MIN * abs(usual))
    if abs(value[-1] - usual) <= DEVIATIONS_MAX * noise:
        return "normal"
    return "high" if value[-1] > usual else "low"
