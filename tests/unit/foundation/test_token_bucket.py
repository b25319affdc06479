from agent.foundation.token_bucket import SenderBuckets, TokenBucket


def test_a_bucket_allows_its_burst_and_then_its_rate():
    bucket = TokenBucket(burst=2, rate_per_s=4)
    assert [bucket.take(100.0) for _ in range(3)] == [True, True, False]
    assert bucket.wait_s == 0.25
    assert [bucket.take(100.25) for _ in range(2)] == [True, False]


def test_the_least_recently_active_sender_is_forgotten():
    buckets = SenderBuckets(burst=1, rate_per_s=0, senders_max=2)
    taken = [buckets.take(sender, 0.0) for sender in "abacab"]
    assert taken == [True, True, False, True, False, True]
