/** An application that names only the library, as `.ci/java load` runs it. */
module example {
  requires holdfast.client;
}
