"""The methods of `neon-api`, which refuses an answer that lacks a field."""

from collections.abc import Callable

from neon_api import NeonAPI


def story(url: str, key: str, sql: Callable[[str, str], str]) -> None:
    api = NeonAPI(api_key=key, base_url=f"{url}/")
    assert api.me().login
    made_key = api.api_key_create(key_name="made in Python")
    assert made_key.id in [one.id for one in api.api_keys()]
    assert api.api_key_revoke(made_key.id).revoked

    project = api.project_create(project={"name": "Python"}).project.id
    assert project in [one.id for one in api.projects().projects]
    assert api.projects(shared=True).projects == []
    api.project_update(project, project={"history_retention_seconds": 7200})
    assert api.project(project).project.history_retention_seconds == 7200

    main = api.branches(project).branches[0].id
    branch = api.branch_create(project, branch={"name": "dev"}).branch.id
    api.branch_update(project, branch, branch={"name": "test"})
    assert api.branch(project, branch).branch.name == "test"
    assert api.branch_set_as_primary(project, branch).branch.default
    api.branch_set_as_primary(project, main)

    settings = {"branch_id": branch, "type": "read_write"}
    endpoint = api.endpoint_create(project, endpoint=settings).endpoint.id
    api.endpoint_update(project, endpoint, endpoint={"suspend_timeout_seconds": 600})
    assert api.endpoint(project, endpoint).endpoint.suspend_timeout_seconds == 600
    api.endpoint_start(project, endpoint)
    api.endpoint_suspend(project, endpoint)
    assert endpoint in [one.id for one in api.endpoints(project).endpoints]

    password = api.role_create(project, branch, "reader").role.password
    assert api.role_password_reveal(project, branch, "reader").password == password
    assert api.role_password_reset(project, branch, "reader").role.password != password
    assert api.role(project, branch, "reader").role.name == "reader"
    assert len(api.roles(project, branch).roles) == 2
    api.database_create(project, branch, database={"name": "a", "owner_name": "reader"})
    api.database_update(project, branch, "a", database={"name": "b"})
    assert api.database(project, branch, "b").database.owner_name == "reader"
    assert len(api.databases(project, branch).databases) == 2
    uri = api.connection_uri(project, "neondb", "neondb_owner").uri
    assert sql(uri, "SELECT user") == "neondb_owner"
    api.database_delete(project, branch, "b")
    api.role_delete(project, branch, "reader")

    operation = api.operations(project).operations[0].id
    assert api.operation(project, operation).operation.id == operation
    api.endpoint_delete(project, endpoint)
    api.branch_delete(project, branch)
    assert [one.id for one in api.branches(project).branches] == [main]
    api.project_delete(project)
