"""Where ``atoll job submit`` gets the result from which a job starts."""

from unittest.mock import Mock

from agent.cli.jobs import start_parameters


def test_a_result_is_fetched_from_the_site_of_a_login_that_may_have_it(tmp_path) -> None:
    within = Mock(get=Mock(return_value={}), download=Mock(return_value=[b"parameters"]))
    outside = Mock(spec=["for_job"], for_job=Mock(return_value=within))
    start_parameters._download(lambda: outside, Mock(start="digits-00000001"), tmp_path / "result")
    assert (tmp_path / "result").read_bytes() == b"parameters"
