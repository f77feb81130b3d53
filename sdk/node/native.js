// The functions of the C library. Its header `leasehold.h` documents them.
'use strict';

const path = require('node:path');
const koffi = require('koffi');

const library = koffi.load(path.join(__dirname, 'lib', process.arch, 'libleasehold.so.0'));

koffi.struct('lh_error', {
  status: 'int',
  reason: 'int',
  retryAfterMs: 'uint64_t',
  unitsInUse: 'uint64_t',
  unitsFrozen: 'uint64_t',
  unitsEntitled: 'uint64_t',
  reserved: koffi.array('uint64_t', 4),
  feature: koffi.array('char', 72, 'String'),
  text: koffi.array('char', 512, 'String'),
});
koffi.struct('lh_line', { feature: 'const char *', units: 'uint64_t' });
koffi.struct('lh_counts', {
  asking: 'uint64_t',
  valid: 'uint64_t',
  lapsed: 'uint64_t',
  ending: 'uint64_t',
});
// The pointer `user` is a number here.
koffi.proto('void lh_on_answer(uintptr_t user, void *license, const void *error)');
koffi.proto('void lh_on_change(uintptr_t user, bool is_valid)');
koffi.proto('void lh_on_log(uintptr_t user, int level, const char *text)');

const ERROR = 'void *';
const SIGNATURES = {
  status_name: 'const char * (int)',
  reason_name: 'const char * (int)',
  config_new: 'void * ()',
  config_free: 'void (void *)',
  config_add_node: 'void (void *, const char *, const char *)',
  config_set_site: 'void (void *, const char *)',
  config_set_tls: 'void (void *, const char *, const char *, const char *, const char *)',
  config_set_deadlines: 'void (void *, uint32_t, uint32_t, uint32_t)',
  config_set_learns_nodes: 'void (void *, bool)',
  config_set_build_date: 'void (void *, const char *)',
  config_set_log: 'void (void *, lh_on_log *, uintptr_t)',
  config_use_event_loop: 'void (void *)',
  client_open: `int (void *, _Out_ void **, ${ERROR})`,
  client_flush: `int (void *, uint32_t, ${ERROR})`,
  client_close: `int (void *, uint32_t, ${ERROR})`,
  client_free: 'void (void *)',
  client_counts: `int (void *, _Out_ lh_counts *, ${ERROR})`,
  client_event_fd: 'int (void *)',
  client_dispatch: 'int (void *, uint32_t, void *)',
  checkout_start: `int (void *, lh_line *, size_t, uint32_t, lh_on_answer *, uintptr_t, _Out_ uint64_t *, ${ERROR})`,
  checkout_cancel: 'void (void *, uint64_t)',
  license_is_valid: 'bool (void *)',
  license_left_ms: 'uint64_t (void *)',
  license_watch: `int (void *, lh_on_change *, uintptr_t, ${ERROR})`,
  license_report: `int (void *, const char *, uint64_t, uint64_t, uint64_t, ${ERROR})`,
  license_checkin_wait: `int (void *, uint32_t, ${ERROR})`,
  license_free: 'void (void *)',
};

const lh = /** @type {Record<keyof SIGNATURES, ReturnType<typeof library.func>>} */ (
  Object.fromEntries(
    Object.entries(SIGNATURES).map(([name, signature]) => [
      name,
      library.func(signature.replace('(', `lh_${name}(`)),
    ]),
  )
);

module.exports = { koffi, lh };
