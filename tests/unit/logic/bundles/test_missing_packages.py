from agent.logic.bundles.missing_packages import lacking

HERE = {"scikit-learn": "1.5.2", "torch": "2.13.0+cpu", "numpy": "2.4.1"}


def test_missing_and_other_versions_are_named():
    needs = ("scikit-learn>=1.6", "numpy", "torch==2.13.0", "pandas<3", 'tomli; python_version < "3"')
    assert lacking(needs, HERE.get) == "scikit-learn>=1.6 (it has 1.5.2), pandas<3"
    assert lacking(("numpy>=2", "torch>=2.10"), HERE.get) == ""
    assert lacking(("not a package!",), HERE.get) == "'not a package!'"
    assert lacking(('numpy; python_version ~= "x"',), HERE.get) != ""
