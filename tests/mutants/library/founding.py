"""Mutants of founding a cluster and admitting organizations (decision 0116)."""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.admin.organizations import test_changes, test_founding
from tests.mutants.runner import Mutant, fails, rewriting


def _in_directory(test: Callable[[Path], None]) -> None:
    with TemporaryDirectory() as directory:
        test(Path(directory))


MUTANTS = (
    Mutant(
        "founding: a removed key is admitted again",
        "A public file cannot bring back a removed key.",
        "bftkit.admin.organizations.changes:require_current_file",
        rewriting("if key in removed", "if False"),
        fails(_in_directory, test_changes.test_an_old_public_file_cannot_bring_back_a_removed_key),
    ),
    Mutant(
        "founding: a revoked remote client is renewed",
        "A renewal does not restore a revoked client's access.",
        "bftkit.admin.certificates:_recorded_owners",
        rewriting("each.digest() not in revoked", "True"),
        fails(_in_directory, test_changes.test_a_renewal_covers_remote_clients_unless_they_are_revoked),
    ),
    Mutant(
        "founding: a request plants a key on another organization",
        "An organization signs first for a new key under its name.",
        "bftkit.admin.request_file:RequestFile.unconfirmed_owners",
        rewriting("key.hex() in self.signatures", "self.signatures"),
        fails(_in_directory, test_changes.test_an_organization_signs_first_for_a_new_key_under_its_name),
    ),
    Mutant(
        "founding: a key is claimed without proof",
        "Every key in a public file signs the file.",
        "bftkit.admin.organizations.public_file:_signature_problem",
        rewriting("not verify(key, statement, bytes.fromhex(signature))", "False"),
        fails(_in_directory, test_founding.test_a_key_cannot_be_claimed_without_its_private_key),
    ),
    Mutant(
        "founding: a public file is valid in any cluster",
        "The signatures cover the cluster's name.",
        "bftkit.admin.organizations.public_file:Organization.statement",
        rewriting("canonical(self)", "canonical(self.members)"),
        fails(_in_directory, test_founding.test_an_altered_file_is_refused),
    ),
    Mutant(
        "founding: the fingerprint is ignored",
        "An organization joins only the agreed genesis.",
        "bftkit.admin.organizations.founding:join_cluster",
        rewriting("fingerprint_of(content) != fingerprint.lower()", "False"),
        fails(_in_directory, test_founding.test_the_fingerprint_covers_the_addresses_of_others),
    ),
    Mutant(
        "founding: a foreign key is accepted",
        "The genesis lists only an organization's own keys under its name.",
        "bftkit.admin.organizations.founding:_listing_problem",
        rewriting("if is_complete and", "if False and"),
        fails(_in_directory, test_founding.test_a_genesis_must_list_exactly_the_published_keys),
    ),
    Mutant(
        "founding: the initial state is trusted",
        "Each founder compares its own import with the genesis.",
        "bftkit.admin.backup.initial_state:repeat_import",
        rewriting("!= genesis", "is None"),
        fails(_in_directory, test_founding.test_each_organization_verifies_the_initial_state),
    ),
    Mutant(
        "founding: a candidate takes another's name",
        "Only an organization's authority signs for its further members.",
        "bftkit.admin.organizations.changes:_admission_problem",
        rewriting("authority.name == name and", "False and"),
        fails(_in_directory, test_changes.test_a_candidate_cannot_take_what_belongs_to_another),
    ),
    Mutant(
        "founding: a further member brings an operator",
        "A public file cannot give an organization a second vote.",
        "bftkit.admin.organizations.changes:_with_operator",
        rewriting("if not authority.operators:", "if True:"),
        fails(_in_directory, test_changes.test_a_further_member_brings_no_second_operator),
    ),
    Mutant(
        "founding: the threshold does not grow",
        "Changes need more than two thirds of the organizations.",
        "bftkit.admin.organizations.changes:_with_operator",
        rewriting("default_threshold(len(keys))", "0"),
        fails(_in_directory, test_changes.test_the_threshold_follows_the_number_of_organizations),
    ),
)
