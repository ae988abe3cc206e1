# Keeps ThreadSanitizer's reports on data that travels through the ring. In those, the first frame outside
# libraries is a handler in ci/sanitized/races.rs or code of the runtime that handles events.
#
# The other reports are false. The standard library isn't instrumented, so data that a lock guards or a join
# hands over (`Start`, `Slot`, `Control`, `End::progress`, ending threads) looks unguarded when a slow path
# was taken.

/^WARNING: ThreadSanitizer/ { accesses = 0; owner[1] = owner[2] = ""; next }
/^  [A-Z]/ { open = /(Read|Write|read|write) of size/; accesses += open; next }
/^    #[0-9]/ && open && accesses <= 2 && owner[accesses] == "" &&
  !/\/rustc\// && !/registry\/src/ && /\.rs:[0-9]/ {
  line = $0
  sub(/^    #[0-9]+ /, "", line)
  sub(/ \([^()]*\)( \(BuildId.*)?$/, "", line)
  owner[accesses] = line
}
/^SUMMARY/ {
  reports++
  locked = "stage::(launch::Start|give_back::Slot)|control::Control|memory::end::(check|leave)"
  locked = "^<?disruptor_runtime::(" locked ")"
  modules = "stage|producer|publication|dynamic|barrier|memory|progress|observe"
  ring = "ci/sanitized/races[.]rs|disruptor-runtime/src/(" modules ")"
  owners = owner[1] owner[2]
  gsub(/disruptor-runtime\/src\/stage\/(launch|give_back)[.]rs/, "", owners) # they start and end threads
  if (owner[1] !~ locked && owner[2] !~ locked && owners ~ ring) {
    print "  " owner[1] "\n    and " owner[2]
    findings++
  }
}
END {
  printf "tsan: %d findings; ", findings
  printf "left out %d false reports about the standard library\n", reports - findings
  exit findings > 0
}
