'use strict';

const { afterAll, expect, test } = require('@jest/globals');
const { Client, LeaseholdError } = require('leasehold');

const client = new Client({ nodes: [process.env.LEASEHOLD_ENGINES] });
afterAll(() => client.close());

test('a call gets a license', async () => {
  const license = await client.checkout('asr.tier1');
  expect(license.isValid()).toBe(true);
  expect(client.counts()).toStrictEqual({ asking: 0, valid: 1, lapsed: 0, ending: 0 });
  license.report('asr.tier1', { recognitions: 1 });
  await license.checkinAndWait();
});

test("a denial is an error of this file's sandbox", async () => {
  const error = await client.checkout('unknown').catch((error) => error);
  expect(error).toBeInstanceOf(LeaseholdError);
  expect(error).toBeInstanceOf(Error);
  expect(error.denial.reason).toBe('NOT_ENTITLED');
});

test('a test may forget to close its client', async () => {
  const forgotten = new Client({ nodes: [process.env.LEASEHOLD_ENGINES] });
  const license = await forgotten.checkout('asr.tier1');
  license.report('asr.tier1', { recognitions: 1 });
  expect(license.isValid()).toBe(true);
});
