# Summarizes the output of one or more runs of `cargo test -- --show-output`. The variable `status` is cargo's exit code.
#
# A test is skipped if it is ignored and no later run passes or fails it, or if it prints a line that begins with
# "skipped:" and returns. Neither counts as passed.

/^test result: / { passed += $4; failed += $6 }

/^test .* \.\.\. ignored/ {
  reason = index($0, "ignored, ") ? substr($0, index($0, "ignored, ") + 9) : "no reason given"
  skip(name_of($0), reason)
}

/^test .* \.\.\. (ok|FAILED)$/ { delete reasons[name_of($0)] }
/^test .* \.\.\. FAILED$/ { failures = failures "\n  failed: " name_of($0) }
/^error: .* failed, to rerun pass/ { failures = failures "\n  to rerun: cargo test " substr($0, index($0, "`")) }

/^successes:$/ { in_successes = 1 }
/^(failures:$|test result: )/ { in_successes = 0 }
/^---- .* stdout ----$/ { current = $2 }

# The end of a long log is often all that CI shows, so the summary repeats the start of each panic.
/^$/ || /^note: / { panic_lines = 0 }
!in_successes && /^thread .* panicked at / { panic_lines = 4 }
panic_lines > 0 {
  panics = panics "\n    " substr($0, 1, 300)
  panic_lines--
}

in_successes && tolower($1) == "skipped:" && !(current in reasons) {
  passed--
  skip(current, substr($0, 10))
}

END {
  for (at = 1; at <= count; at++) {
    if (order[at] in reasons) {
      skipped++
      skips = skips "\n  skipped: " order[at] ": " reasons[order[at]]
      delete reasons[order[at]]
    }
  }
  printf "\n==> test summary: %d passed, %d failed, %d skipped%s%s\n", passed, failed, skipped, skips, failures
  if (failed > 0 && panics != "") print "  panics:" panics
  if (status != 0 && failed == 0) print "==> cargo itself failed: see above"
}

function name_of(line) {
  return substr(line, 6, index(line, " ... ") - 6)
}

function skip(name, why) {
  order[++count] = name
  reasons[name] = why
}
